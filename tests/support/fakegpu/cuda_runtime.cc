// The part of the CUDA runtime that torch uses, on the CPU. A device's memory is host memory.
//
// Objects that threads share are never freed: torch calls the runtime until the process ends.

#include <dlfcn.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "stream.h"

namespace {

constexpr int kDevicesMax = 8;
constexpr size_t kDeviceBytes = size_t{8} << 30;
constexpr size_t kAlignment = 512;
constexpr int kHighestPriority = -5;
// CUDA queues about this many launches before the host blocks.
constexpr size_t kQueuedMax = 1024;
// An operation on an idle stream is computed at once, which is much cheaper than to queue it. So the
// host gives a short copy this long to end.
constexpr std::chrono::microseconds kCatchUp{200};

thread_local int current_device = 0;
// One bit for each device on which this process has a context. CUDA makes one when a thread selects
// the device, or allocates on it.
std::atomic<int> contexts{0};
thread_local cudaError_t last_error = cudaSuccess;

std::atomic<cudaError_t> sticky{cudaSuccess};

cudaError_t fail(cudaError_t error) { return last_error = error; }

// ---- Captures. No graph is recorded, but the calls that would invalidate one are counted.

std::atomic<bool> is_capturing{false};
thread_local bool is_capturing_thread = false;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;
std::atomic<int> calls_against_capture{0};

// CUDA forbids such a call on all threads during a capture, unless their mode is relaxed.
void note_unsafe_call() {
  if (is_capturing && capture_mode != cudaStreamCaptureModeRelaxed) calls_against_capture++;
}

// As many as CUDA_VISIBLE_DEVICES lists, or two.
int device_count() {
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  if (visible == nullptr) return 2;
  std::string names = visible;
  if (names.empty()) return 0;
  return std::min<int>(kDevicesMax, 1 + std::count(names.begin(), names.end(), ','));
}

// ---- Memory

struct Block {
  size_t bytes = 0;
  cudaMemoryType type = cudaMemoryTypeUnregistered;
  int device = 0;
};

// Knows which addresses are a device's, and which are pinned.
class Memory {
 public:
  cudaError_t allocate(void** address, size_t bytes, cudaMemoryType type) {
    if (sticky) return sticky;
    if (type == cudaMemoryTypeDevice && bytes > free_bytes(current_device)) {
      return fail(cudaErrorMemoryAllocation);
    }
    if (posix_memalign(address, kAlignment, std::max(bytes, kAlignment)) != 0) {
      return fail(cudaErrorMemoryAllocation);
    }
    std::lock_guard lock(mutex_);
    if (type == cudaMemoryTypeDevice) contexts |= 1 << current_device;
    blocks_[static_cast<const char*>(*address)] = {bytes, type, current_device};
    return cudaSuccess;
  }

  void release(void* address) {
    std::lock_guard lock(mutex_);
    blocks_.erase(static_cast<const char*>(address));
    free(address);
  }

  cudaError_t pin(void* address, size_t bytes) {
    if (sticky) return sticky;
    if (refuses_to_pin) return fail(cudaErrorMemoryAllocation);
    if (!is_ordinary(address)) return fail(cudaErrorHostMemoryAlreadyRegistered);
    std::lock_guard lock(mutex_);
    contexts |= 1 << current_device;
    blocks_[static_cast<const char*>(address)] = {bytes, cudaMemoryTypeHost, current_device};
    return cudaSuccess;
  }

  cudaError_t unpin(void* address) {
    std::lock_guard lock(mutex_);
    contexts |= 1 << current_device;
    bool was_pinned = blocks_.erase(static_cast<const char*>(address));
    return was_pinned ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
  }

  std::atomic<bool> refuses_to_pin = false;

  Block block_of(const void* pointer) {
    auto address = static_cast<const char*>(pointer);
    std::lock_guard lock(mutex_);
    auto after = blocks_.upper_bound(address);
    if (after == blocks_.begin()) return {};
    auto& [begin, block] = *std::prev(after);
    return address < begin + block.bytes ? block : Block{};
  }

  // CUDA refuses a copy that begins in one pinned range, and ends outside of it.
  bool leaves_pinned_range(const void* pointer, size_t bytes) {
    auto address = static_cast<const char*>(pointer);
    std::lock_guard lock(mutex_);
    auto after = blocks_.upper_bound(address);
    if (after == blocks_.begin()) return false;
    auto& [begin, block] = *std::prev(after);
    const char* end = begin + block.bytes;
    return block.type == cudaMemoryTypeHost && address < end && address + bytes > end;
  }

  bool is_ordinary(const void* address) {
    return block_of(address).type == cudaMemoryTypeUnregistered;
  }

  size_t free_bytes(int device) {
    std::lock_guard lock(mutex_);
    size_t left = kDeviceBytes;
    for (auto& [begin, block] : blocks_) {
      if (block.type == cudaMemoryTypeDevice && block.device == device) left -= block.bytes;
    }
    return left;
  }

 private:
  std::mutex mutex_;
  std::map<const char*, Block> blocks_;
};

Memory& memory = *new Memory;

// ---- Streams

// The first of them are the default streams, one for each device.
class Streams {
 public:
  Streams() {
    for (int device = 0; device < kDevicesMax; ++device) make(device, 0);
  }

  Stream* make(int device, int priority) {
    std::lock_guard lock(mutex_);
    return all_.emplace_back(new Stream(device, priority));
  }

  Stream& default_of(int device) {
    std::lock_guard lock(mutex_);
    return *all_[device];
  }

  std::vector<Stream*> of_device(int device) {
    std::lock_guard lock(mutex_);
    std::vector<Stream*> found;
    for (Stream* stream : all_) {
      if (stream->device == device) found.push_back(stream);
    }
    return found;
  }

 private:
  std::mutex mutex_;
  std::vector<Stream*> all_;
};

Streams& streams = *new Streams;

// One recording of an event: a position in a stream.
struct Mark {
  Stream* stream;
  uint64_t position;
  std::atomic<bool> is_reached{false};
  std::chrono::steady_clock::time_point reached_at{};

  void await() {
    while (!is_reached) pause_us(50);
  }
};

std::shared_ptr<Mark>* slot_of(cudaEvent_t event) {
  return reinterpret_cast<std::shared_ptr<Mark>*>(event);
}

std::shared_ptr<Mark> mark_of(cudaEvent_t event) { return std::atomic_load(slot_of(event)); }

// ---- Operations that wait in a queue

// Computes the operation with this number. It is Python's, and so must not run once Python ends.
std::atomic<void (*)(long)> compute_operation{nullptr};
std::atomic<int> operations_running{0};

// ---- Waits of the host

// CUDA may block a query while another thread is in `cudaFree`.
std::atomic<int> threads_in_free{0};
std::atomic<int> queries_with_gil{0};

bool has_gil() {
  static auto check = reinterpret_cast<int (*)()>(dlsym(RTLD_DEFAULT, "PyGILState_Check"));
  return check != nullptr && check();
}

std::atomic<void (*)(const char*)> wait_listener{nullptr};
// This gets the size of each range that is pinned, and 0 for each that is unpinned.
std::atomic<void (*)(size_t)> pinning_listener{nullptr};

// The host waits until the stream has come to `position`. That counts unless it has done so before.
void note_wait(Stream& stream, uint64_t position, const char* cause) {
  if (position <= stream.awaited) return;
  stream.awaited = position;
  if (auto listener = wait_listener.load()) listener(cause);
}

void wait_for(Stream& stream, const char* cause) {
  note_unsafe_call();
  note_wait(stream, stream.issued, cause);
  stream.finish();
}

}  // namespace

Stream& stream_of(cudaStream_t handle) {
  if (handle == nullptr || handle == cudaStreamLegacy || handle == cudaStreamPerThread) {
    return streams.default_of(current_device);
  }
  return *reinterpret_cast<Stream*>(handle);
}

cudaError_t sticky_error() { return sticky; }

extern "C" {

// ---- What the emulation's Python calls

void fakegpu_listen_to_waits(void (*listener)(const char*)) { wait_listener = listener; }

int fakegpu_queries_with_gil() { return queries_with_gil; }

int fakegpu_contexts() { return contexts; }

void fakegpu_refuse_to_pin(int refuses) { memory.refuses_to_pin = refuses; }

void fakegpu_listen_to_pinning(void (*listener)(size_t)) { pinning_listener = listener; }

// Begins or ends a capture on this thread, and returns the number of calls that have broken one.
int fakegpu_capture(int begins) {
  is_capturing = is_capturing_thread = begins;
  return calls_against_capture;
}

void fakegpu_fail() { sticky = cudaErrorIllegalAddress; }

int fakegpu_has_failed() { return sticky != cudaSuccess; }

void fakegpu_compute_with(void (*compute)(long)) {
  compute_operation = compute;
  while (compute == nullptr && operations_running > 0) pause_us(50);
}

// Returns whether the stream is idle, so that the calling thread may compute the operation now.
int fakegpu_begin_operation(cudaStream_t handle) {
  Stream& stream = stream_of(handle);
  stream.issued++;
  return stream.finish_within(kCatchUp);
}

void fakegpu_queue_operation(cudaStream_t handle, long number) {
  Stream& stream = stream_of(handle);
  stream.await_room(kQueuedMax);
  stream.queue([=] {
    operations_running++;
    if (auto compute = compute_operation.load()) compute(number);
    operations_running--;
  });
}

void fakegpu_finish(cudaStream_t handle) { stream_of(handle).finish(); }

void fakegpu_wait(cudaStream_t handle, const char* cause) { wait_for(stream_of(handle), cause); }

void fakegpu_occupy(cudaStream_t handle, long microseconds) {
  Stream& stream = stream_of(handle);
  stream.issued++;
  stream.queue([=] { pause_us(microseconds); });
}

// ---- Devices

cudaError_t cudaGetDeviceCount(int* count) {
  *count = device_count();
  return *count > 0 ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= device_count()) return fail(cudaErrorInvalidDevice);
  current_device = device;
  contexts |= 1 << device;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetLastError() {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return sticky ? sticky.load() : error;
}

cudaError_t cudaPeekAtLastError() { return sticky ? sticky.load() : last_error; }

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  *properties = {};
  strcpy(properties->name, "emulated GPU");
  properties->totalGlobalMem = kDeviceBytes;
  properties->major = 9;
  properties->multiProcessorCount = 132;
  properties->warpSize = 32;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->maxThreadsPerBlock = 1024;
  properties->regsPerBlock = 65536;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) {
  *can = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  for (Stream* stream : streams.of_device(current_device)) {
    wait_for(*stream, "cudaDeviceSynchronize");
  }
  return sticky;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char*, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = nullptr;
  if (result != nullptr) *result = cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

// ---- Memory

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  *free_bytes = memory.free_bytes(current_device);
  *total_bytes = kDeviceBytes;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** address, size_t bytes) {
  return memory.allocate(address, bytes, cudaMemoryTypeDevice);
}

// As the real one, it waits for every kernel of the device.
cudaError_t cudaFree(void* address) {
  if (address != nullptr) {
    threads_in_free++;
    cudaDeviceSynchronize();
    threads_in_free--;
  }
  return cudaFreeHost(address);
}

cudaError_t cudaHostAlloc(void** address, size_t bytes, unsigned) {
  return memory.allocate(address, bytes, cudaMemoryTypeHost);
}

cudaError_t cudaMallocHost(void** address, size_t bytes) { return cudaHostAlloc(address, bytes, 0); }

cudaError_t cudaFreeHost(void* address) {
  memory.release(address);
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* address, size_t bytes, unsigned) {
  note_unsafe_call();
  if (auto listener = pinning_listener.load()) listener(bytes);
  return memory.pin(address, bytes);
}

// As the real one, it waits for every kernel of the device.
cudaError_t cudaHostUnregister(void* address) {
  if (auto listener = pinning_listener.load()) listener(0);
  cudaDeviceSynchronize();
  return memory.unpin(address);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  Block block = memory.block_of(address);
  *attributes = {};
  attributes->type = block.type;
  attributes->device = block.device;
  attributes->devicePointer = attributes->hostPointer = const_cast<void*>(address);
  return cudaSuccess;
}

// CUDA promises an asynchronous copy only for pinned memory. With any other the host waits.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind,
                            cudaStream_t handle) {
  if (sticky) return sticky;
  if (memory.leaves_pinned_range(source, bytes) || memory.leaves_pinned_range(target, bytes)) {
    return fail(cudaErrorInvalidValue);
  }
  Stream& stream = stream_of(handle);
  stream.issued++;
  stream.queue([=] { memmove(target, source, bytes); });
  if (memory.is_ordinary(source)) wait_for(stream, "a copy from ordinary memory");
  if (memory.is_ordinary(target)) wait_for(stream, "a copy to ordinary memory");
  return cudaSuccess;
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t bytes,
                                cudaStream_t handle) {
  return cudaMemcpyAsync(target, source, bytes, cudaMemcpyDeviceToDevice, handle);
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  cudaMemcpyAsync(target, source, bytes, kind, nullptr);
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t handle) {
  Stream& stream = stream_of(handle);
  stream.issued++;
  stream.queue([=] { memset(target, value, bytes); });
  return cudaSuccess;
}

cudaError_t cudaMemset(void* target, int value, size_t bytes) {
  return cudaMemsetAsync(target, value, bytes, nullptr);
}

// ---- Streams

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  if (lowest != nullptr) *lowest = 0;
  if (highest != nullptr) *highest = kHighestPriority;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* handle, unsigned, int priority) {
  *handle = reinterpret_cast<cudaStream_t>(streams.make(current_device, priority));
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* handle, unsigned flags) {
  return cudaStreamCreateWithPriority(handle, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* handle) { return cudaStreamCreateWithFlags(handle, 0); }

cudaError_t cudaStreamGetPriority(cudaStream_t handle, int* priority) {
  *priority = stream_of(handle).priority;
  return cudaSuccess;
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamQuery(cudaStream_t handle) {
  if (sticky) return sticky;
  return stream_of(handle).is_idle() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t handle) {
  wait_for(stream_of(handle), "cudaStreamSynchronize");
  return sticky;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned) {
  auto mark = mark_of(event);
  if (mark != nullptr && !mark->is_reached) stream_of(handle).queue([mark] { mark->await(); });
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = is_capturing_thread ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t handle, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, size_t*) {
  if (id != nullptr) *id = 0;
  return cudaStreamIsCapturing(handle, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, capture_mode);
  return cudaSuccess;
}

// ---- Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = reinterpret_cast<cudaEvent_t>(new std::shared_ptr<Mark>);
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete slot_of(event);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
  Stream& stream = stream_of(handle);
  std::shared_ptr<Mark> mark(new Mark{&stream, stream.issued});
  std::atomic_store(slot_of(event), mark);
  auto reach = [mark] {
    mark->reached_at = std::chrono::steady_clock::now();
    mark->is_reached = true;
  };
  if (stream.is_idle()) {
    reach();
  } else {
    stream.queue(reach);
  }
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t handle, unsigned) {
  return cudaEventRecord(event, handle);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (has_gil()) queries_with_gil++;
  while (threads_in_free > 0) pause_us(50);
  if (sticky) return sticky;
  auto mark = mark_of(event);
  return mark == nullptr || mark->is_reached ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  if (auto mark = mark_of(event)) {
    note_wait(*mark->stream, mark->position, "cudaEventSynchronize");
    mark->await();
  }
  return sticky;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t first, cudaEvent_t second) {
  auto begin = mark_of(first), end = mark_of(second);
  if (begin == nullptr || end == nullptr) return fail(cudaErrorInvalidResourceHandle);
  if (!begin->is_reached || !end->is_reached) return cudaErrorNotReady;
  *milliseconds = std::chrono::duration<float, std::milli>(end->reached_at - begin->reached_at).count();
  return cudaSuccess;
}

// ---- Kernels

// torch's operations never come here: site/fakegpu_operations.py computes them.
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) {
  fprintf(stderr, "fakegpu: a kernel was launched, and kernels are not emulated\n");
  return fail(cudaErrorNotSupported);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void* kernel, void** arguments) {
  return cudaLaunchKernel(kernel, {}, {}, arguments, 0, nullptr);
}

// Each `kernel<<<...>>>()` begins with this call, and launches nothing if it fails.
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t, cudaStream_t handle) {
  return cudaLaunchKernel(nullptr, grid, block, nullptr, 0, handle);
}

}  // extern "C"
