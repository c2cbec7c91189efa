// The part of NCCL that torch uses, over Unix sockets between the processes of one machine.
//
// It fails as NCCL does. An operation is a kernel on a stream. When a peer is gone the communicator
// reports an error, and the kernel waits on. Only an abort ends it, with rubbish in its output. An
// aborted kernel still signals its peers, whose kernels then end with rubbish too, and see no error.

#include <nccl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <set>
#include <string>
#include <vector>

#include "stream.h"

namespace {

using Bytes = std::vector<char>;

constexpr int kLookMs = 2;
// An abort ends the kernels at once, but returns much later.
constexpr int kAbortMs = 200;
// Lost packets become an error after this long.
constexpr int kRetransmitMs = 300;
constexpr int kRubbish = 0xAB;
// NCCL chooses an algorithm by the collective and its size, and connects each at its first use.
enum Algorithm { kRing, kTree, kPat, kAlgorithms };
constexpr size_t kLargeBytes = 1 << 20;

// A communicator takes memory from the driver, and not from torch's cache: some when it is made, and
// the buffers of each algorithm when it connects that.
constexpr size_t kBufferBytes = 64 << 20;

std::atomic<bool> is_network_down{false};
std::atomic<const char*> last_error{""};
std::atomic<int> spoiled_kernels{0};
std::atomic<int> algorithms_connected{0};
std::atomic<int> collectives_called{0};
std::atomic<int> communicators_made{0};
std::atomic<bool> are_aborts_held{false};
std::atomic<int> aborts_waiting{0};
std::atomic<ncclComm_t> newest{nullptr};

[[noreturn]] void die(const char* why) {
  fprintf(stderr, "fakegpu: %s\n", why);
  abort();
}

// Takes buffers from the driver. Returns whether it has got them.
bool allocate(void** buffers) {
  if (cudaMalloc(buffers, kBufferBytes) == cudaSuccess) return true;
  bool is_full = cudaGetLastError() == cudaErrorMemoryAllocation;
  last_error = is_full ? "Cuda failure 2 'out of memory'" : "Cuda failure 700 'illegal address'";
  return false;
}

// ---- Arithmetic

// The upper half of a float, rounded to the nearest even.
struct BFloat16 {
  uint16_t bits;

  BFloat16(float value) {
    uint32_t wide;
    memcpy(&wide, &value, sizeof wide);
    bits = (wide + 0x7fff + ((wide >> 16) & 1)) >> 16;
  }

  operator float() const {
    uint32_t wide = uint32_t{bits} << 16;
    float value;
    memcpy(&value, &wide, sizeof value);
    return value;
  }
};

// Calls `use` with a value of the C++ type that NCCL's type stands for.
template <class Use>
auto with_type(ncclDataType_t type, Use use) {
  switch (type) {
    case ncclInt8: return use(int8_t{});
    case ncclUint8: return use(uint8_t{});
    case ncclInt32: return use(int32_t{});
    case ncclUint32: return use(uint32_t{});
    case ncclInt64: return use(int64_t{});
    case ncclUint64: return use(uint64_t{});
    case ncclFloat16: return use(_Float16{});
    case ncclBfloat16: return use(BFloat16{0});
    case ncclFloat32: return use(float{});
    case ncclFloat64: return use(double{});
    default: die("this data type is not emulated");
  }
}

size_t bytes_of(size_t count, ncclDataType_t type) {
  return with_type(type, [=](auto value) { return count * sizeof value; });
}

template <class T>
void combine(T* result, const T* other, size_t count, ncclRedOp_t op) {
  auto each = [&](auto pair) { std::transform(result, result + count, other, result, pair); };
  switch (op) {
    case ncclSum:
    case ncclAvg: return each([](T a, T b) -> T { return a + b; });
    case ncclProd: return each([](T a, T b) -> T { return a * b; });
    case ncclMax: return each([](T a, T b) { return std::max(a, b); });
    case ncclMin: return each([](T a, T b) { return std::min(a, b); });
    default: die("this reduction is not emulated");
  }
}

// Reduces `count` elements from `offset` on. The order is that of the ranks, so all get equal bits.
void reduce(const std::vector<Bytes>& inputs, size_t offset, size_t count, ncclDataType_t type,
            ncclRedOp_t op, void* output) {
  with_type(type, [&](auto value) {
    using T = decltype(value);
    auto part = [&](const Bytes& input) { return reinterpret_cast<const T*>(&input[0]) + offset; };
    T* result = static_cast<T*>(output);
    std::copy_n(part(inputs[0]), count, result);
    for (size_t rank = 1; rank < inputs.size(); ++rank) {
      combine(result, part(inputs[rank]), count, op);
    }
    for (size_t index = 0; op == ncclAvg && index < count; ++index) {
      result[index] = result[index] / T(inputs.size());
    }
  });
}

// ---- Communicators

// The name is in Linux's abstract namespace, so a process that is killed leaves nothing behind.
sockaddr_un address_of(const std::string& id, int rank) {
  sockaddr_un address{AF_UNIX, {}};
  snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "%s-%d", id.c_str(), rank);
  return address;
}

int new_socket(int type = SOCK_STREAM) { return socket(AF_UNIX, type | SOCK_CLOEXEC, 0); }

}  // namespace

struct ncclComm {
  ncclComm(std::string id, int rank, int size) : id(id), rank(rank), size(size), peers(size, -1) {}

  // Connects to every lower rank, and lets every higher one connect, unless it is aborted first.
  void connect_all() {
    sockaddr_un mailbox = address_of(id + "-signals", rank);
    bind(signals, reinterpret_cast<sockaddr*>(&mailbox), sizeof mailbox);
    int listener = new_socket();
    sockaddr_un own = address_of(id, rank);
    if (bind(listener, reinterpret_cast<sockaddr*>(&own), sizeof own) || listen(listener, size)) {
      die("two processes have the same rank in one communicator");
    }
    for (int peer = 0; peer < rank; ++peer) dial(peer);
    for (int missing = size - 1 - rank; missing > 0 && !is_aborted;) missing -= answer(listener);
    close(listener);
    state = is_aborted ? ncclInternalError : ncclSuccess;
  }

  void dial(int peer) {
    sockaddr_un address = address_of(id, peer);
    peers[peer] = new_socket();
    while (connect(peers[peer], reinterpret_cast<sockaddr*>(&address), sizeof address) != 0) {
      if (is_aborted) return;
      pause_us(kLookMs * 1000);
    }
    send(peers[peer], &rank, sizeof rank, MSG_NOSIGNAL);
  }

  // Returns whether one more peer is connected.
  bool answer(int listener) {
    pollfd call{listener, POLLIN, 0};
    if (poll(&call, 1, kLookMs) <= 0) return false;
    int connection = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC), peer;
    if (recv(connection, &peer, sizeof peer, MSG_WAITALL) != sizeof peer) {
      close(connection);
      return false;
    }
    peers[peer] = connection;
    return true;
  }

  void signal_peers() {
    for (int peer = 0; peer < size; ++peer) {
      sockaddr_un mailbox = address_of(id + "-signals", peer);
      long number = ended;
      if (peer == rank) continue;
      sendto(signals, &number, sizeof number, MSG_DONTWAIT, reinterpret_cast<sockaddr*>(&mailbox),
             sizeof mailbox);
    }
  }

  // Returns whether a peer has aborted the kernel that is running here.
  bool is_signalled() {
    long number;
    while (recv(signals, &number, sizeof number, MSG_DONTWAIT) == sizeof number) {
      signalled.insert(number);
    }
    return signalled.count(ended) > 0;
  }

  // Returns every rank's bytes, or nothing after an abort here or on a peer.
  std::vector<Bytes> exchange(const void* input, size_t bytes) {
    std::vector<Bytes> all(size, Bytes(bytes));
    memcpy(all[rank].data(), input, bytes);
    std::vector<size_t> sent(size), received(size);
    sent[rank] = received[rank] = bytes;
    int looks = 0;
    while (!is_aborted && !is_signalled()) {
      if (loses_packets && ++looks * kLookMs > kRetransmitMs) state = ncclRemoteError;
      // After a fault of its GPU, or a kernel that was cut short, a rank sends nothing sound.
      if (sticky_error() || is_out_of_step || loses_packets) {
        pause_us(kLookMs * 1000);
        continue;
      }
      std::vector<pollfd> waits;
      for (int peer = 0; peer < size; ++peer) {
        if (sent[peer] < bytes) {
          sent[peer] += moved(send(peers[peer], &all[rank][sent[peer]], bytes - sent[peer],
                                   MSG_DONTWAIT | MSG_NOSIGNAL));
        }
        if (received[peer] < bytes) {
          received[peer] += moved(
              recv(peers[peer], &all[peer][received[peer]], bytes - received[peer], MSG_DONTWAIT));
        }
        short events = (sent[peer] < bytes ? POLLOUT : 0) | (received[peer] < bytes ? POLLIN : 0);
        if (events != 0) waits.push_back({peers[peer], events, 0});
      }
      if (waits.empty()) return all;
      poll(waits.data(), state == ncclRemoteError ? 0 : waits.size(), kLookMs);
    }
    is_out_of_step = true;
    return {};
  }

  // Turns the result of `send` or `recv` into a count, and notes when the peer is gone.
  size_t moved(ssize_t result) {
    if (result > 0) return result;
    if (result == 0 || (errno != EAGAIN && errno != EINTR)) state = ncclRemoteError;
    return 0;
  }

  // NCCL hangs or computes rubbish when ranks issue operations of different sizes. This says so.
  void compare_sizes(size_t bytes) {
    std::vector<Bytes> sizes = exchange(&bytes, sizeof bytes);
    for (const Bytes& theirs : sizes) {
      if (theirs != sizes[rank]) die("the ranks have issued operations of different sizes");
    }
  }

  // Queues a kernel that hands every rank's input to `finish`, which writes the output. A large
  // message takes the ring, and any other `if_small`.
  ncclResult_t launch(cudaStream_t handle, Algorithm if_small, const void* input,
                      size_t input_bytes, void* output, size_t output_bytes,
                      std::function<void(const std::vector<Bytes>&)> finish) {
    if (is_aborted) return ncclInvalidArgument;
    collectives_called++;
    bool is_large = std::max(input_bytes, output_bytes) >= kLargeBytes;
    void*& own_buffers = buffers_of[is_large ? kRing : if_small];
    if (own_buffers == nullptr) {
      if (!allocate(&own_buffers)) return ncclUnhandledCudaError;
      algorithms_connected++;
    }
    Stream& stream = stream_of(handle);
    stream.issued++;
    running++;
    stream.queue([=, number = launched++] {
      // Kernels of one communicator run in the order of their launches, on whichever streams.
      while (ended < number) pause_us(50);
      compare_sizes(input_bytes);
      std::vector<Bytes> inputs = exchange(input, input_bytes);
      if (inputs.empty()) {
        memset(output, kRubbish, output_bytes);
        if (is_aborted) {
          signal_peers();
        } else {
          spoiled_kernels++;
        }
      } else {
        finish(inputs);
      }
      ended++;
      running--;
    });
    return ncclSuccess;
  }

  // The object itself stays, so that a call after the abort gets an error and not a crash.
  void take_down() {
    if (is_aborted.exchange(true)) return;
    while (running > 0) pause_us(50);
    for (int peer : peers) {
      if (peer >= 0) close(peer);
    }
    close(signals);
    // cudaFree would wait for all kernels of the device.
    cudaFreeHost(buffers);
    for (void* each : buffers_of) cudaFreeHost(each);
  }

  const std::string id;
  const int rank;
  const int size;
  std::vector<int> peers;  // sockets, by rank
  const int signals = new_socket(SOCK_DGRAM);
  // The numbers of the kernels that a peer has aborted. Only the running kernel uses these two.
  std::set<long> signalled;
  bool is_out_of_step = false;
  int splits = 0;
  void* buffers = nullptr;
  void* buffers_of[kAlgorithms]{};
  std::atomic<ncclResult_t> state{ncclInProgress};
  std::atomic<bool> is_aborted{false};
  std::atomic<bool> loses_packets{false};
  std::atomic<long> launched{0};
  std::atomic<long> ended{0};
  // The kernels that use the sockets, and the thread that connects them.
  std::atomic<int> running{0};
};

extern "C" {

// ---- What the emulation's Python calls

int fakegpu_algorithms_connected() { return algorithms_connected; }

int fakegpu_collectives_called() { return collectives_called; }

int fakegpu_communicators_made() { return communicators_made; }

void fakegpu_hold_aborts(int are_held) { are_aborts_held = are_held; }

int fakegpu_aborts_waiting() { return aborts_waiting; }

int fakegpu_spoiled_kernels() { return spoiled_kernels; }

void fakegpu_take_network_down(int is_down) { is_network_down = is_down; }

void fakegpu_lose_packets() { newest.load()->loses_packets = true; }

void fakegpu_break_connections() {
  for (int peer : newest.load()->peers) {
    if (peer >= 0) shutdown(peer, SHUT_RDWR);
  }
}

// ---- Communicators

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return last_error; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  long now = std::chrono::steady_clock::now().time_since_epoch().count();
  snprintf(id->internal, sizeof id->internal, "fakegpu-%d-%ld", getpid(), now);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* made, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  communicators_made++;
  *made = nullptr;
  if (is_network_down) {
    last_error = "NET/IB : No device found";
    return ncclSystemError;
  }
  void* buffers;
  if (!allocate(&buffers)) return ncclUnhandledCudaError;
  ncclComm_t comm = *made = new ncclComm(id.internal, rank, size);
  comm->buffers = buffers;
  newest = comm;
  comm->running++;
  std::thread connecting([comm] {
    comm->connect_all();
    comm->running--;
  });
  if (config != nullptr && config->blocking == 0) {
    connecting.detach();
    return ncclInProgress;
  }
  connecting.join();
  return comm->state;
}

ncclResult_t ncclCommInitRank(ncclComm_t* made, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(made, size, id, rank, nullptr);
}

// This always blocks until all ranks of the parent have called it.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* made, ncclConfig_t*) {
  *made = nullptr;
  while (parent->running > 0) pause_us(50);
  int own[] = {color, key};
  parent->running++;
  std::vector<Bytes> all = parent->exchange(own, sizeof own);
  parent->running--;
  int number = parent->splits++;
  if (all.empty()) return ncclInternalError;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int size = 0, rank = 0;
  for (int peer = 0; peer < parent->size; ++peer) {
    const int* theirs = reinterpret_cast<const int*>(all[peer].data());
    if (theirs[0] != color) continue;
    size++;
    rank += std::pair(theirs[1], peer) < std::pair(key, parent->rank);
  }
  ncclUniqueId id{};
  snprintf(id.internal, sizeof id.internal, "%s-%d-%d", parent->id.c_str(), number, color);
  return ncclCommInitRankConfig(made, size, id, rank, nullptr);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  if (comm == nullptr) return ncclInvalidArgument;
  *state = comm->state;
  return comm->is_aborted && comm->running == 0 ? ncclInvalidArgument : ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm == nullptr) return ncclSuccess;
  aborts_waiting++;
  while (are_aborts_held) pause_us(kLookMs * 1000);
  aborts_waiting--;
  bool had_kernels = comm->ended < comm->launched;
  comm->take_down();
  if (had_kernels) pause_us(kAbortMs * 1000);
  return ncclSuccess;
}

// Unlike an abort it lets the kernels end by themselves.
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (comm == nullptr) return ncclSuccess;
  while (comm->running > 0) pause_us(50);
  comm->take_down();
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclGroupStart() { return ncclSuccess; }

ncclResult_t ncclGroupEnd() { return ncclSuccess; }

ncclResult_t ncclCommRegister(const ncclComm_t, void*, size_t, void** handle) {
  *handle = nullptr;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

// ---- Collectives

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return comm->launch(stream, kTree, input, bytes, output, bytes,
                      [=](auto& inputs) { reduce(inputs, 0, count, type, op, output); });
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return comm->launch(stream, kPat, input, bytes * comm->size, output, bytes, [=](auto& inputs) {
    reduce(inputs, comm->rank * count, count, type, op, output);
  });
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return comm->launch(stream, kPat, input, bytes, output, bytes * comm->size, [=](auto& inputs) {
    for (int rank = 0; rank < comm->size; ++rank) {
      memcpy(static_cast<char*>(output) + rank * bytes, inputs[rank].data(), bytes);
    }
  });
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  size_t row = bytes_of(count, type), bytes = row * comm->size;
  return comm->launch(stream, kRing, input, bytes, output, bytes, [=](auto& inputs) {
    for (int rank = 0; rank < comm->size; ++rank) {
      memcpy(static_cast<char*>(output) + rank * row, inputs[rank].data() + comm->rank * row, row);
    }
  });
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return comm->launch(stream, kRing, comm->rank == root ? input : output, bytes, output, bytes,
                      [=](auto& inputs) { memcpy(output, inputs[root].data(), bytes); });
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

}  // extern "C"
