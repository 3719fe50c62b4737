"""Tunes the C allocator for a process that runs for months and passes large buffers on."""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
"""Parameters of mallopt(3)."""

LARGE_BYTES = 512 << 10


def return_large_buffers() -> None:
    """Have this process give each large buffer back to the system once it is freed.

    By default glibc raises its threshold to the largest buffer that was freed so far, and the heap
    of each thread then keeps its own peak. Other allocators are left as they are.
    """
    import ctypes
    import platform

    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * LARGE_BYTES)
