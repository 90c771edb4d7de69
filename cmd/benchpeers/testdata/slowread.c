// With this library in LD_PRELOAD, each of PostgreSQL's reads takes a millisecond, as on cloud
// block storage.
#define _GNU_SOURCE
#include <sys/uio.h>
#include <unistd.h>

ssize_t preadv(int fd, const struct iovec *iov, int count, off_t offset) {
	usleep(1000);
	return preadv2(fd, iov, count, offset, 0);
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) {
	return preadv(fd, &(struct iovec){buffer, size}, 1, offset);
}
