// The few functions of NVIDIA's driver that torch calls itself, and refusals of what is not
// emulated. No header is included here: a function that ignores its arguments need not name them.

#include <stdio.h>

enum { SUCCESS = 0, CUDA_INVALID_VALUE = 1, CUDA_NOT_SUPPORTED = 801, NCCL_INVALID_USAGE = 5 };

// Every device has a context, which is always active.
static void* const CONTEXT = (void*)1;

int cuCtxGetCurrent(void** context) {
  *context = CONTEXT;
  return SUCCESS;
}

int cuCtxSetCurrent() { return SUCCESS; }

int cuDevicePrimaryCtxRetain(void** context) { return cuCtxGetCurrent(context); }

int fakegpu_contexts(void);

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = fakegpu_contexts() >> device & 1;
  return SUCCESS;
}

int cuDeviceGet(int* device, int index) {
  *device = index;
  return SUCCESS;
}

int cuDeviceGetAttribute(int* value) {
  *value = 0;
  return SUCCESS;
}

int cuGetErrorString(int error, const char** text) {
  *text = "an error of the emulated driver";
  return SUCCESS;
}

int cuPointerGetAttribute() { return CUDA_INVALID_VALUE; }

#define REFUSE(name, error)                                   \
  int name() {                                                \
    fprintf(stderr, "fakegpu: %s is not emulated\n", #name);  \
    return error;                                             \
  }

// torch is linked against these, so they must exist.
REFUSE(cuFuncGetAttribute, CUDA_NOT_SUPPORTED)
REFUSE(cuFuncSetAttribute, CUDA_NOT_SUPPORTED)
REFUSE(cuFuncSetCacheConfig, CUDA_NOT_SUPPORTED)
REFUSE(cuLaunchCooperativeKernel, CUDA_NOT_SUPPORTED)
REFUSE(cuLaunchKernel, CUDA_NOT_SUPPORTED)
REFUSE(cuLinkAddData_v2, CUDA_NOT_SUPPORTED)
REFUSE(cuLinkComplete, CUDA_NOT_SUPPORTED)
REFUSE(cuLinkCreate_v2, CUDA_NOT_SUPPORTED)
REFUSE(cuModuleGetFunction, CUDA_NOT_SUPPORTED)
REFUSE(cuModuleLoad, CUDA_NOT_SUPPORTED)
REFUSE(cuModuleLoadData, CUDA_NOT_SUPPORTED)
REFUSE(cuModuleLoadDataEx, CUDA_NOT_SUPPORTED)
REFUSE(cuModuleUnload, CUDA_NOT_SUPPORTED)
REFUSE(cuOccupancyMaxActiveBlocksPerMultiprocessor, CUDA_NOT_SUPPORTED)
REFUSE(cuTensorMapEncodeTiled, CUDA_NOT_SUPPORTED)

// Without these the real NCCL would be handed an emulated communicator, and crash.
REFUSE(ncclCommShrink, NCCL_INVALID_USAGE)
REFUSE(ncclGather, NCCL_INVALID_USAGE)
REFUSE(ncclRecv, NCCL_INVALID_USAGE)
REFUSE(ncclRedOpCreatePreMulSum, NCCL_INVALID_USAGE)
REFUSE(ncclReduce, NCCL_INVALID_USAGE)
REFUSE(ncclSend, NCCL_INVALID_USAGE)
