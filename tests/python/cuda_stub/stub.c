/* NVIDIA's runtime, driver, NVML and math libraries for tests: a GPU that counts, and computes nothing.
 *
 * Memory is mapped but never touched, and counts against CUDA_STUB_MIB, together with that of all processes with the same file
 * CUDA_STUB_USERS. A read of one byte gives true, and other small reads give zeros.
 * `scripts/cuda_stub.sh` makes every function that is missing here return success.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <driver_types.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PAGE_BYTES ((size_t)2 << 20)
#define SMALL_READ_BYTES 65536
#define MAPPINGS_MAX 65536
#define USERS_MAX 16
/* What the driver and one context take, as `devices.rs` assumes. */
#define DRIVER_BYTES ((4LL << 30) / 5)
#define CUDA_VERSION 13000
#define NAME "NVIDIA stub"

/* `sitecustomize.py` reads these. */
long long stub_launches, stub_syncs, stub_uploaded_bytes, stub_downloaded_bytes, stub_used_bytes, stub_peak_bytes;

static int setting(const char *name, int otherwise) {
  const char *text = getenv(name);
  return text ? atoi(text) : otherwise;
}
static int capability(void) { return setting("CUDA_STUB_CAPABILITY", 89); }
static int driver_version(void) { return setting("CUDA_STUB_DRIVER", 13020); }
static long long total_bytes(void) { return (long long)setting("CUDA_STUB_MIB", 24 << 10) << 20; }
static int shared_bytes(void) { return capability() == 75 ? 65536 : capability() == 90 || capability() == 100 ? 232448 : 101376; }

/* Memory */

/* The file in which the card's processes publish their memory. */
static int file = -1;

/* Publishes this process's memory, and returns that of the others. Each locks its entry, which so ends with its process. */
static long long others_bytes(void) {
  static int own = -1;
  long long sum = 0, bytes;
  if (file < 0 && getenv("CUDA_STUB_USERS")) file = open(getenv("CUDA_STUB_USERS"), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  for (int i = 0; i < USERS_MAX && file >= 0; i++) {
    struct flock entry = {.l_type = F_WRLCK, .l_start = i * sizeof bytes, .l_len = sizeof bytes};
    if (own < 0 && stub_used_bytes && !fcntl(file, F_SETLK, &entry)) own = i;
    if (i == own && pwrite(file, &stub_used_bytes, sizeof bytes, entry.l_start) < 0) abort();
    if (!fcntl(file, F_GETLK, &entry) && entry.l_type != F_UNLCK && pread(file, &bytes, sizeof bytes, entry.l_start) > 0) sum += bytes;
  }
  return sum;
}
static long long free_bytes(void) { return total_bytes() - DRIVER_BYTES - stub_used_bytes - others_bytes(); }

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct mapping {
  char *start;
  size_t len;
  enum cudaMemoryType type;
} mappings[MAPPINGS_MAX];
static int mapped;

static int map(void **pointer, size_t len, enum cudaMemoryType type) {
  char *any = mmap(0, len + PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (any == MAP_FAILED || mapped == MAPPINGS_MAX) abort();
  madvise(any, len + PAGE_BYTES, MADV_NOHUGEPAGE);
  *pointer = any + -(uintptr_t)any % PAGE_BYTES;
  pthread_mutex_lock(&lock);
  mappings[mapped++] = (struct mapping){*pointer, len, type};
  pthread_mutex_unlock(&lock);
  return cudaSuccess;
}

static size_t unmap(void *pointer) {
  size_t len = 0;
  pthread_mutex_lock(&lock);
  for (int i = 0; i < mapped && !len; i++) {
    if (mappings[i].start == pointer) {
      munmap(pointer, len = mappings[i].len);
      mappings[i] = mappings[--mapped];
    }
  }
  pthread_mutex_unlock(&lock);
  return len;
}

static enum cudaMemoryType type_of(const char *pointer) {
  enum cudaMemoryType type = cudaMemoryTypeUnregistered;
  pthread_mutex_lock(&lock);
  for (int i = 0; i < mapped; i++)
    if (pointer >= mappings[i].start && pointer < mappings[i].start + mappings[i].len) type = mappings[i].type;
  pthread_mutex_unlock(&lock);
  return type;
}

static int take(size_t len) {
  if ((long long)len > free_bytes()) return cudaErrorMemoryAllocation;
  if (__sync_add_and_fetch(&stub_used_bytes, len) > stub_peak_bytes) stub_peak_bytes = stub_used_bytes;
  return others_bytes(), cudaSuccess;
}
static int give_back(size_t len) { return __sync_sub_and_fetch(&stub_used_bytes, len), others_bytes(), cudaSuccess; }

int cudaMalloc(void **pointer, size_t len) { return take(len) ?: map(pointer, len, cudaMemoryTypeDevice); }
int cudaFree(void *pointer) { return give_back(unmap(pointer)); }
int cudaHostAlloc(void **pointer, size_t len) { return map(pointer, len, cudaMemoryTypeHost); }
int cudaFreeHost(void *pointer) { return unmap(pointer), 0; }
int cuMemAddressReserve(void **pointer, size_t len) { return map(pointer, len, cudaMemoryTypeDevice); }
int cuMemAddressFree(void *pointer) { return unmap(pointer), 0; }
/* The handle of physical memory holds its length. */
int cuMemCreate(size_t **handle, size_t len) { return take(len) ?: (*handle = malloc(sizeof len), **handle = len, 0); }
int cuMemRelease(size_t *handle) { return give_back(__sync_lock_test_and_set(handle, 0)); }
int cuMemGetAllocationGranularity(size_t *len) { return *len = PAGE_BYTES, 0; }
int cudaHostGetDevicePointer(void **device, void *host) { return *device = host, 0; }
int cudaMemGetInfo(size_t *free, size_t *total) { return *free = free_bytes(), *total = total_bytes(), 0; }
int cuMemGetInfo_v2(size_t *free, size_t *total) { return cudaMemGetInfo(free, total); }
int cuDeviceTotalMem_v2(size_t *total) { return *total = total_bytes(), 0; }

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, char *pointer) {
  *attributes = (struct cudaPointerAttributes){.type = type_of(pointer), .devicePointer = pointer};
  return 0;
}

int cuPointerGetAttribute(void **value, int attribute, void *pointer) {
  enum { DEVICE_POINTER = 3 };
  if (attribute == DEVICE_POINTER) *value = pointer;
  return 0;
}

int cudaMemcpyAsync(char *to, const char *from, size_t len, enum cudaMemcpyKind kind) {
  int is_default = kind == cudaMemcpyDefault;
  int is_to_device = is_default ? type_of(to) == cudaMemoryTypeDevice : kind != cudaMemcpyDeviceToHost;
  int is_from_device = is_default ? type_of(from) == cudaMemoryTypeDevice : kind != cudaMemcpyHostToDevice;
  if (is_to_device && !is_from_device) stub_uploaded_bytes += len;
  if (is_from_device && !is_to_device) {
    stub_downloaded_bytes += len;
    if (len <= SMALL_READ_BYTES) memset(to, len == 1, len);
  }
  return 0;
}

int cudaMemcpy(char *to, const char *from, size_t len, enum cudaMemcpyKind kind) {
  return stub_syncs++, cudaMemcpyAsync(to, from, len, kind);
}

/* Launches, handles and graphs */

#define COUNTS(function, counter) int function(void) { return __sync_add_and_fetch(&counter, 1), 0; }
COUNTS(cudaStreamSynchronize, stub_syncs)
COUNTS(cudaDeviceSynchronize, stub_syncs)
COUNTS(cudaLaunchKernel, stub_launches)
COUNTS(__cudaLaunchKernel, stub_launches)
COUNTS(cudaLaunchKernelExC, stub_launches)
COUNTS(cudaGraphLaunch, stub_launches)
COUNTS(cuLaunchKernel, stub_launches)
COUNTS(cuLaunchKernelEx, stub_launches)
COUNTS(cublasGemmEx, stub_launches)
COUNTS(cublasSgemm_v2, stub_launches)
COUNTS(cublasGemmStridedBatchedEx, stub_launches)
COUNTS(cublasSgemmStridedBatched, stub_launches)
COUNTS(cublasLtMatmul, stub_launches)

#define ONLY_HANDLE ((void *)64)
static uintptr_t last_handle = 4096;
#define CREATES(function) int function(uintptr_t *handle) { return *handle = __sync_add_and_fetch(&last_handle, 64), 0; }
CREATES(cudaEventCreate)
CREATES(cudaEventCreateWithFlags)
CREATES(cudaStreamCreate)
CREATES(cudaStreamCreateWithFlags)
CREATES(cudaStreamCreateWithPriority)
CREATES(cudaGraphInstantiateWithFlags)
CREATES(__cudaGetKernel)
CREATES(cuModuleLoad)
CREATES(cuModuleLoadData)
CREATES(cuModuleGetFunction)
CREATES(cublasCreate_v2)
CREATES(cublasLtCreate)
CREATES(cudnnCreate)

static int is_capturing;
static long captures;
int cudaStreamBeginCapture(void) { return is_capturing = 1, captures++, 0; }
int cudaStreamEndCapture(void *stream, uintptr_t *graph) { return is_capturing = 0, cudaEventCreate(graph); }
int cudaStreamIsCapturing(void *stream, int *status) { return *status = is_capturing && stream, 0; }
int cudaGraphGetNodes(void *graph, void *nodes, size_t *count) { return *count = 1, 0; }

int cudaStreamGetCaptureInfo(void *stream, int *status, long *id, void **graph) {
  if (id) *id = captures;
  if (graph) *graph = ONLY_HANDLE;
  return cudaStreamIsCapturing(stream, status);
}

void **__cudaRegisterFatBinary(void) {
  static void *handle[4];
  return handle;
}

static int succeed(void) { return 0; }
int cuGetProcAddress_v2(const char *name, void **function, int version, long flags, int *status) {
  *function = dlsym(dlopen("libcuda.so.1", RTLD_LAZY), name) ?: (void *)succeed;
  if (status) *status = 0;
  return 0;
}
int cudaGetDriverEntryPointByVersion(const char *name, void **function, int version, long flags, int *status) {
  return cuGetProcAddress_v2(name, function, version, flags, status);
}

/* Properties */

#define ANSWERS(function, answer) int function(int *value) { return *value = answer, 0; }
ANSWERS(cudaGetDeviceCount, 1)
ANSWERS(cuDeviceGetCount, 1)
ANSWERS(nvmlDeviceGetCount_v2, 1)
ANSWERS(cudaGetDevice, 0)
ANSWERS(cuDeviceGet, 0)
ANSWERS(cuCtxGetDevice, 0)
ANSWERS(cudaDriverGetVersion, driver_version())
ANSWERS(cudaRuntimeGetVersion, CUDA_VERSION)
ANSWERS(cuDriverGetVersion, driver_version())
ANSWERS(nvmlSystemGetCudaDriverVersion_v2, driver_version())
ANSWERS(ncclGetVersion, 23007)
ANSWERS(cudaOccupancyMaxActiveBlocksPerMultiprocessor, 2)
ANSWERS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, 2)
ANSWERS(cuOccupancyMaxActiveBlocksPerMultiprocessor, 2)

int cuCtxGetCurrent(void **context) { return *context = ONLY_HANDLE, 0; }
int cuDevicePrimaryCtxRetain(void **context) { return cuCtxGetCurrent(context); }
int cuDevicePrimaryCtxGetState(int device, int *flags, int *is_active) { return *flags = 0, *is_active = 1, 0; }
int cuCtxGetLimit(size_t *limit) { return *limit = 1 << 20, 0; }
int cuDeviceGetName(char *name) { return strcpy(name, NAME), 0; }
int cuDeviceGetUuid_v2(char *uuid) { return memset(uuid, 0x5a, 16), 0; }
int cudaEventElapsedTime(float *ms) { return *ms = 10, 0; }
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { return *least = 0, *greatest = -5, 0; }
const char *cudaGetErrorString(int error) { return error == cudaErrorMemoryAllocation ? "out of memory" : NAME; }
const char *cudaGetErrorName(int error) { return cudaGetErrorString(error); }
int cuGetErrorString(int error, const char **text) { return *text = cudaGetErrorString(error), 0; }
size_t cudnnGetVersion(void) { return 92400; }
size_t cudnnGetCudartVersion(void) { return CUDA_VERSION; }
int cudnnGetProperty(int part, int *value) { return *value = part == 0 ? 9 : part == 1 ? 24 : 0, 0; }
size_t cublasLtGetVersion(void) { return 130100; }

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d, void *preference, int wanted,
                                   void *results, int *count) {
  enum { RESULT_BYTES = 96 };
  return memset(results, 0, RESULT_BYTES), *count = 1, 0;
}

int cuFuncGetAttribute(int *value, int attribute) {
  enum { MAX_THREADS_PER_BLOCK = 0, NUM_REGS = 4 };
  return *value = attribute == MAX_THREADS_PER_BLOCK ? 1024 : attribute == NUM_REGS ? 32 : 0, 0;
}

int cudaFuncGetAttributes(struct cudaFuncAttributes *attributes) {
  int version = capability() == 89 ? 86 : capability();
  *attributes = (struct cudaFuncAttributes){.maxThreadsPerBlock = 1024, .numRegs = 32, .ptxVersion = version, .binaryVersion = version};
  return 0;
}

int cudaGetDeviceProperties(struct cudaDeviceProp *properties) {
  *properties = (struct cudaDeviceProp){
      .name = NAME, .totalGlobalMem = total_bytes(), .major = capability() / 10, .minor = capability() % 10,
      .multiProcessorCount = 128, .warpSize = 32, .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 1536,
      .maxBlocksPerMultiProcessor = 24, .sharedMemPerBlock = 49152, .sharedMemPerBlockOptin = shared_bytes(),
      .sharedMemPerMultiprocessor = shared_bytes() + 1024, .regsPerBlock = 65536, .regsPerMultiprocessor = 65536,
      .l2CacheSize = 72 << 20, .memoryBusWidth = 384, .unifiedAddressing = 1, .maxThreadsDim = {1024, 1024, 64},
      .maxGridSize = {INT32_MAX, 65535, 65535}};
  return 0;
}

static int attribute_of(int attribute) {
  enum { VIRTUAL_MEMORY_MANAGEMENT = 102 };
  switch (attribute) {
  case cudaDevAttrMaxThreadsPerBlock: case cudaDevAttrMaxBlockDimX: case cudaDevAttrMaxBlockDimY: return 1024;
  case cudaDevAttrMaxGridDimX: return INT32_MAX;
  case cudaDevAttrMaxGridDimY: case cudaDevAttrMaxGridDimZ: return 65535;
  case cudaDevAttrMaxSharedMemoryPerBlock: return 49152;
  case cudaDevAttrMaxSharedMemoryPerMultiprocessor: case cudaDevAttrMaxSharedMemoryPerBlockOptin: return shared_bytes();
  case cudaDevAttrWarpSize: return 32;
  case cudaDevAttrMaxRegistersPerBlock: case cudaDevAttrMaxRegistersPerMultiprocessor: return 65536;
  case cudaDevAttrClockRate: case cudaDevAttrMemoryClockRate: return 2000000;
  case cudaDevAttrGlobalMemoryBusWidth: return 384;
  case cudaDevAttrMultiProcessorCount: return 128;
  case cudaDevAttrMaxThreadsPerMultiProcessor: return 1536;
  case cudaDevAttrMaxBlocksPerMultiprocessor: return 24;
  case cudaDevAttrComputeCapabilityMajor: return capability() / 10;
  case cudaDevAttrComputeCapabilityMinor: return capability() % 10;
  case cudaDevAttrUnifiedAddressing: case VIRTUAL_MEMORY_MANAGEMENT: return 1;
  default: return 0;
  }
}
int cudaDeviceGetAttribute(int *value, int attribute) { return *value = attribute_of(attribute), 0; }
int cuDeviceGetAttribute(int *value, int attribute) { return cudaDeviceGetAttribute(value, attribute); }

int nvmlDeviceGetHandleByIndex_v2(int index, void **device) { return *device = ONLY_HANDLE, 0; }
int nvmlDeviceGetHandleByUUID(const char *uuid, void **device) { return *device = ONLY_HANDLE, 0; }
int nvmlDeviceGetComputeRunningProcesses(void *device, unsigned *count) { return *count = 0, 0; }
int nvmlDeviceGetIndex(void *device, int *index) { return *index = 0, 0; }
int nvmlDeviceGetName(void *device, char *name) { return cuDeviceGetName(name); }
int nvmlDeviceGetUUID(void *device, char *uuid) { return strcpy(uuid, "GPU-5a5a5a5a-5a5a-5a5a-5a5a-5a5a5a5a5a5a"), 0; }
int nvmlDeviceGetCudaComputeCapability(void *device, int *major, int *minor) {
  return *major = capability() / 10, *minor = capability() % 10, 0;
}
int nvmlDeviceGetMemoryInfo(void *device, long long *memory) {
  return memory[0] = total_bytes(), memory[1] = free_bytes(), memory[2] = total_bytes() - free_bytes(), 0;
}
/* The structure begins with its version, and has the driver's reserve before the free bytes. */
int nvmlDeviceGetMemoryInfo_v2(void *device, long long *memory) {
  return memory[1] = total_bytes(), memory[2] = 0, memory[3] = free_bytes(), memory[4] = memory[1] - memory[3], 0;
}
struct process {
  unsigned pid;
  long long bytes;
  unsigned instances[2];
};
int nvmlDeviceGetComputeRunningProcesses_v3(void *device, unsigned *count, struct process *processes) {
  unsigned room = *count;
  *count = 0;
  others_bytes();
  for (int i = 0; i < USERS_MAX && file >= 0; i++) {
    long long bytes;
    struct flock entry = {.l_type = F_WRLCK, .l_start = i * sizeof bytes, .l_len = sizeof bytes};
    if (fcntl(file, F_GETLK, &entry) || entry.l_type == F_UNLCK || pread(file, &bytes, sizeof bytes, entry.l_start) <= 0) continue;
    if (*count < room) processes[*count] = (struct process){entry.l_pid, bytes};
    ++*count;
  }
  return *count > room ? 7 /* NVML_ERROR_INSUFFICIENT_SIZE */ : 0;
}
