"""Tunes the C allocator for long-running processes that handle large buffers."""

# Parameters of mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

MMAP_THRESHOLD_BYTES = 512 << 10


def configure_malloc() -> None:
    """Configure malloc to return large buffers to the OS as soon as they are freed.

    By default glibc raises its threshold to the largest buffer that was freed so far, and the heap
    of each thread then keeps its own peak. Other allocators are left as they are.
    """
    import ctypes
    import platform

    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD_BYTES)
