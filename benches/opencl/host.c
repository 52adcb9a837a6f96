// A minimal OpenCL host program, the baseline for compare.py. It runs a kernel in place on two mapped files.
#define CL_TARGET_OPENCL_VERSION 120
#include <CL/cl.h>
#include <err.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PLATFORMS_MAX 16
#define CHECK(call) do { cl_int code = (call); if (code) errx(1, "line %d: error %d", __LINE__, code); } while (0)

static void *map(const char *path, int is_written, size_t *bytes) {
    const int file = open(path, is_written ? O_RDWR : O_RDONLY);
    if (file < 0) err(1, "%s", path);
    *bytes = lseek(file, 0, SEEK_END);
    void *at = mmap(NULL, *bytes, PROT_READ | (is_written ? PROT_WRITE : 0), MAP_SHARED, file, 0);
    if (at == MAP_FAILED) err(1, "%s", path);
    return at;
}

static cl_device_id find_cpu(void) {
    cl_platform_id platforms[PLATFORMS_MAX];
    cl_uint count;
    cl_device_id device;
    CHECK(clGetPlatformIDs(PLATFORMS_MAX, platforms, &count));
    for (cl_uint at = 0; at < count && at < PLATFORMS_MAX; ++at)
        if (clGetDeviceIDs(platforms[at], CL_DEVICE_TYPE_CPU, 1, &device, NULL) == CL_SUCCESS) return device;
    errx(1, "OpenCL finds no CPU device");
}

int main(int argc, char **argv) {
    if (argc != 6) errx(2, "usage: host SOURCE KERNEL X Y N");
    cl_int status, n = atoi(argv[5]);
    size_t bytes;
    cl_device_id device = find_cpu();
    cl_context context = clCreateContext(NULL, 1, &device, NULL, NULL, &status);
    CHECK(status);
    cl_command_queue queue = clCreateCommandQueue(context, device, 0, &status);
    CHECK(status);
    const char *source = map(argv[1], 0, &bytes);
    cl_program program = clCreateProgramWithSource(context, 1, &source, &bytes, &status);
    CHECK(status);
    CHECK(clBuildProgram(program, 1, &device, "-cl-std=CL1.2", NULL, NULL));
    cl_kernel kernel = clCreateKernel(program, argv[2], &status);
    CHECK(status);
    cl_mem buffer;
    for (int is_written = 0; is_written < 2; ++is_written) {
        void *file = map(argv[3 + is_written], is_written, &bytes);
        const cl_mem_flags access = is_written ? CL_MEM_READ_WRITE : CL_MEM_READ_ONLY;
        buffer = clCreateBuffer(context, access | CL_MEM_USE_HOST_PTR, bytes, file, &status);
        CHECK(status);
        CHECK(clSetKernelArg(kernel, is_written, sizeof buffer, &buffer));
    }
    CHECK(clSetKernelArg(kernel, 2, sizeof n, &n));
    const int is_matrix = strcmp(argv[2], "saxpy") != 0;
    const size_t threads[] = {n, n}, block[] = {is_matrix ? 16 : 256, 16};
    CHECK(clEnqueueNDRangeKernel(queue, kernel, 1 + is_matrix, NULL, threads, block, 0, NULL, NULL));
    void *result = clEnqueueMapBuffer(queue, buffer, CL_TRUE, CL_MAP_READ, 0, bytes, 0, NULL, NULL, &status);
    CHECK(status);
    if (msync(result, bytes, MS_SYNC) != 0) err(1, "%s", argv[4]);
}
