// A stream of an emulated GPU is a thread that runs what is queued on it, in order.
#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>

class Stream {
 public:
  Stream(int device, int priority) : device(device), priority(priority) {}

  // Returns at once. torch makes streams by the dozen, so the thread starts with the first task.
  void queue(std::function<void()> task) {
    std::lock_guard lock(mutex_);
    if (!has_thread_) {
      has_thread_ = true;
      std::thread([this] { run(); }).detach();
    }
    tasks_.push_back(std::move(task));
    changed_.notify_all();
  }

  bool is_idle() {
    std::lock_guard lock(mutex_);
    return tasks_.empty();
  }

  // Returns whether the stream has become idle within that time.
  bool finish_within(std::chrono::microseconds limit) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, limit, [this] { return tasks_.empty(); });
  }

  void await_room(size_t tasks_max) {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [=] { return tasks_.size() < tasks_max; });
  }

  void finish() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [this] { return tasks_.empty(); });
  }

  const int device;
  const int priority;

  // How many operations the host has issued here, and for how many of them it has waited. A real
  // GPU may still be busy with the difference, however idle this thread is.
  std::atomic<uint64_t> issued{0};
  std::atomic<uint64_t> awaited{0};

 private:
  // A task stays in the queue while it runs, so an empty queue means that all have ended.
  void run() {
    std::unique_lock lock(mutex_);
    while (true) {
      changed_.wait(lock, [this] { return !tasks_.empty(); });
      auto task = std::move(tasks_.front());
      lock.unlock();
      task();
      lock.lock();
      tasks_.pop_front();
      changed_.notify_all();
    }
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::function<void()>> tasks_;
  bool has_thread_ = false;
};

// The stream that a handle of CUDA's means. The null handle means the current device's default.
Stream& stream_of(cudaStream_t handle);

// The error that has ended this process's use of its GPUs, or cudaSuccess. It never goes away.
cudaError_t sticky_error();

inline void pause_us(long microseconds) {
  std::this_thread::sleep_for(std::chrono::microseconds(microseconds));
}
