// Generates the load for large_files.py.
//
//   load write|read|pieces|map|random|fault FILE MIB THREADS
//   load stream|ping ADDRESS MIB THREADS
//   load serve ADDRESS    starts the TCP server for stream and ping in the background
//
// A workload prints the bytes transferred, the seconds taken, the CPU-seconds of the whole host, and the median
// and p99 latency in microseconds. The latencies are 0 for sequential workloads.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

enum {
    MIB = 1 << 20,
    PAGE = 4096,
    SMALL_PIECE = 8192,
    PORT = 7999,
    THREADS_MAX = 64,
    OPERATIONS_MAX = 1 << 18,
    LATENCY_SECONDS = 2,
    // The server sends from a buffer that is larger than the CPU's caches.
    SERVER_BYTES = 256 * MIB,
};

#define CHECK(condition) ((condition) ? (void)0 : err(1, "%s", #condition))

struct worker {
    pthread_t thread;
    size_t number;
    size_t start, length; // This thread's part of the data.
    char *buffer;
    int fd;
};

static const char *target; // A path or an IP address.
static size_t total_bytes, thread_count;
static char *random_bytes, *mapping, *server_bytes;
static double start_time, latencies[OPERATIONS_MAX];
static atomic_size_t operations;

static double now(void) {
    struct timespec time;
    CHECK(clock_gettime(CLOCK_MONOTONIC, &time) == 0);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Derives the host's CPU time from its idle time, which the kernel measures. Busy time is only sampled.
static double host_cpu_seconds(void) {
    double idle, iowait, steal;
    FILE *file = fopen("/proc/stat", "r");
    CHECK(file && fscanf(file, "cpu %*f %*f %*f %lf %lf %*f %*f %lf", &idle, &iowait, &steal) == 3);
    fclose(file);
    return now() * sysconf(_SC_NPROCESSORS_ONLN) - (idle + iowait + steal) / sysconf(_SC_CLK_TCK);
}

// Allocates aligned memory, and touches it so that later accesses cause no page faults.
static char *allocate(size_t length) {
    char *memory = aligned_alloc(PAGE, length);
    CHECK(memory);
    return memset(memory, 1, length);
}

static int open_file(const char *path, int flags) {
    int fd = open(path, flags, 0644);
    if (fd < 0) err(1, "%s", path);
    return fd;
}

// Each page starts with its file offset plus 1, so that a reader detects zeros and misplaced data.
static void stamp_page(char *page, uint64_t offset) { *(uint64_t *)page = offset + 1; }

static void verify_page(const char *page, size_t offset) {
    if (*(const uint64_t *)page != offset + 1) errx(1, "wrong data at offset %zu", offset);
}

static void send_all(int fd, const void *data, size_t length) {
    for (ssize_t count, done = 0; (size_t)done < length; done += count)
        CHECK((count = write(fd, (const char *)data + done, length - done)) > 0);
}

// Returns false if the peer has closed the connection.
static bool receive_all(int fd, void *data, size_t length) {
    for (ssize_t count, done = 0; (size_t)done < length; done += count) {
        CHECK((count = read(fd, (char *)data + done, length - done)) >= 0);
        if (count == 0) return false;
    }
    return true;
}

static int open_socket(bool is_server) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    if (inet_pton(AF_INET, target, &address.sin_addr) != 1) errx(2, "%s is not an IPv4 address", target);
    int fd = socket(AF_INET, SOCK_STREAM, 0), enabled = 1;
    CHECK(fd >= 0 && setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof enabled) == 0);
    if (is_server)
        CHECK(bind(fd, (void *)&address, sizeof address) == 0 && listen(fd, THREADS_MAX) == 0);
    else
        CHECK(connect(fd, (void *)&address, sizeof address) == 0);
    return fd;
}

// Each request is a number, and the response has that many bytes.
static void *serve_connection(void *argument) {
    int fd = (intptr_t)argument;
    size_t remaining, offset = 0;
    while (receive_all(fd, &remaining, sizeof remaining)) {
        while (remaining > 0) {
            size_t length = remaining < MIB ? remaining : MIB;
            offset = (offset + length) % (SERVER_BYTES - MIB);
            send_all(fd, server_bytes + offset, length);
            remaining -= length;
        }
    }
    close(fd);
    return NULL;
}

static _Noreturn void serve(void) {
    server_bytes = allocate(SERVER_BYTES);
    int listener = open_socket(true);
    CHECK(daemon(0, 0) == 0);
    for (;;) {
        pthread_t thread;
        intptr_t fd = accept(listener, NULL, NULL);
        CHECK(fd >= 0 && (errno = pthread_create(&thread, NULL, serve_connection, (void *)fd)) == 0);
        pthread_detach(thread);
    }
}

// Writes incompressible data. The first thread writes FILE, and thread N writes FILE.N.
static void write_file(struct worker *worker) {
    char *path;
    CHECK(asprintf(&path, "%s.%zu", target, worker->number) > 0);
    memcpy(worker->buffer, random_bytes, MIB);
    int fd = open_file(worker->number ? path : target, O_WRONLY | O_CREAT | O_TRUNC);
    free(path);
    for (size_t offset = 0; offset < worker->length; offset += MIB) {
        for (size_t page = 0; page < MIB; page += PAGE) stamp_page(worker->buffer + page, offset + page);
        CHECK(write(fd, worker->buffer, MIB) == MIB);
    }
    CHECK(fsync(fd) == 0 && close(fd) == 0);
}

static void read_in_pieces(struct worker *worker, size_t piece) {
    int fd = open_file(target, O_RDONLY);
    for (size_t offset = worker->start; offset < worker->start + worker->length; offset += piece) {
        CHECK(pread(fd, worker->buffer, piece, offset) == (ssize_t)piece);
        verify_page(worker->buffer, offset);
        verify_page(worker->buffer + piece - PAGE, offset + piece - PAGE);
    }
}

static void read_file(struct worker *worker) { read_in_pieces(worker, MIB); }

static void read_small_pieces(struct worker *worker) { read_in_pieces(worker, SMALL_PIECE); }

static void read_mapping(struct worker *worker) {
    for (size_t offset = worker->start; offset < worker->start + worker->length; offset += PAGE)
        verify_page(mapping + offset, offset);
}

static void read_stream(struct worker *worker) {
    int fd = open_socket(false);
    send_all(fd, &worker->length, sizeof worker->length);
    for (size_t offset = 0; offset < worker->length; offset += MIB) CHECK(receive_all(fd, worker->buffer, MIB));
}

// Times operations on single pages, for LATENCY_SECONDS or until all threads together have done `limit` of them.
static void time_operations(struct worker *worker, void (*operation)(struct worker *, size_t), size_t limit) {
    if (limit > OPERATIONS_MAX) limit = OPERATIONS_MAX;
    double start;
    while ((start = now()) < start_time + LATENCY_SECONDS && operations + thread_count < limit) {
        size_t number = operations++;
        // Multiplying by a large prime scatters the pages without repeating any.
        size_t page = (number + (size_t)start_time * 7919) * 2654435761u % (total_bytes / PAGE);
        operation(worker, page * PAGE);
        latencies[number] = now() - start;
    }
}

static void read_page(struct worker *worker, size_t offset) {
    if (mapping) {
        verify_page(mapping + offset, offset);
    } else {
        CHECK(pread(worker->fd, worker->buffer, PAGE, offset) == PAGE);
        verify_page(worker->buffer, offset);
    }
}

static void read_random_pages(struct worker *worker) {
    worker->fd = open_file(target, O_RDONLY | O_DIRECT);
    time_operations(worker, read_page, total_bytes / PAGE);
}

static void request_page(struct worker *worker, size_t offset) {
    (void)offset;
    size_t length = PAGE;
    send_all(worker->fd, &length, sizeof length);
    CHECK(receive_all(worker->fd, worker->buffer, PAGE));
}

static void ping(struct worker *worker) {
    worker->fd = open_socket(false);
    time_operations(worker, request_page, OPERATIONS_MAX);
}

// The preparation before a workload is timed. Each value includes the steps of those before it.
enum setup { NO_SETUP, DROP_CACHE, MAP, MAP_WITHOUT_READ_AHEAD };

static const struct workload {
    const char *name;
    enum setup setup;
    void (*run)(struct worker *);
} WORKLOADS[] = {
    {"write", NO_SETUP, write_file},
    {"read", DROP_CACHE, read_file},
    {"reread", NO_SETUP, read_file},
    {"pieces", DROP_CACHE, read_small_pieces},
    {"map", MAP, read_mapping},
    {"random", DROP_CACHE, read_random_pages},
    {"fault", MAP_WITHOUT_READ_AHEAD, read_random_pages},
    {"stream", NO_SETUP, read_stream},
    {"ping", NO_SETUP, ping},
};
static const struct workload *workload;

static void prepare(enum setup setup) {
    random_bytes = allocate(MIB);
    CHECK(getrandom(random_bytes, MIB, 0) == MIB);
    if (setup == NO_SETUP) return;
    int fd = open_file(target, O_RDONLY);
    CHECK((errno = posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED)) == 0);
    // A hypervisor may provide memory only at its first use, which would slow whichever filesystem reads first.
    void *spare = mmap(NULL, total_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    CHECK(spare != MAP_FAILED && munmap(spare, total_bytes) == 0);
    if (setup >= MAP) CHECK((mapping = mmap(NULL, total_bytes, PROT_READ, MAP_SHARED, fd, 0)) != MAP_FAILED);
    if (setup == MAP_WITHOUT_READ_AHEAD) CHECK(madvise(mapping, total_bytes, MADV_RANDOM) == 0);
    close(fd);
}

static void *run_worker(void *argument) {
    struct worker *worker = argument;
    worker->buffer = allocate(MIB);
    workload->run(worker);
    return NULL;
}

static int compare_doubles(const void *left, const void *right) {
    double a = *(const double *)left, b = *(const double *)right;
    return (a > b) - (a < b);
}

static void measure(void) {
    struct worker workers[THREADS_MAX];
    size_t length = total_bytes / thread_count;
    double cpu_before = host_cpu_seconds();
    start_time = now();
    for (size_t i = 0; i < thread_count; i++) {
        workers[i] = (struct worker){.number = i, .start = i * length, .length = length};
        CHECK((errno = pthread_create(&workers[i].thread, NULL, run_worker, &workers[i])) == 0);
    }
    for (size_t i = 0; i < thread_count; i++) pthread_join(workers[i].thread, NULL);
    double seconds = now() - start_time, cpu_seconds = host_cpu_seconds() - cpu_before;

    bool measures_latency = workload->run == read_random_pages || workload->run == ping;
    if (measures_latency && operations == 0) errx(1, "no operation started within %d s", LATENCY_SECONDS);
    qsort(latencies, operations, sizeof *latencies, compare_doubles);
    printf("%zu %f %f %.1f %.1f\n", measures_latency ? operations * PAGE : total_bytes, seconds, cpu_seconds,
           latencies[operations / 2] * 1e6, latencies[operations * 99 / 100] * 1e6);
}

static size_t parse_count(const char *text, size_t max) {
    char *end;
    size_t count = strtoul(text, &end, 10);
    if (*end || count < 1 || count > max) errx(2, "%s is not a number from 1 to %zu", text, max);
    return count;
}

int main(int argc, char **argv) {
    bool is_server = argc == 3 && strcmp(argv[1], "serve") == 0;
    if (!is_server && argc != 5) errx(2, "usage: load WORKLOAD FILE|ADDRESS MIB THREADS, or load serve ADDRESS");
    target = argv[2];
    if (is_server) serve();
    for (size_t i = 0; i < sizeof WORKLOADS / sizeof *WORKLOADS; i++)
        if (strcmp(argv[1], WORKLOADS[i].name) == 0) workload = &WORKLOADS[i];
    if (!workload) errx(2, "unknown workload: %s", argv[1]);
    total_bytes = parse_count(argv[3], SIZE_MAX / MIB) * MIB;
    thread_count = parse_count(argv[4], THREADS_MAX);
    prepare(workload->setup);
    measure();
}
