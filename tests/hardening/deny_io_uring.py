#!/usr/bin/env python3
"""Runs the server under a seccomp filter that denies io_uring, as the default profile of Docker does."""

import ctypes
import errno
import os
import struct
import sys

IO_URING_SETUP = 425  # The number is the same on all architectures that Millrace supports.
PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 38, 22, 2
BPF_LOAD_WORD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
SECCOMP_RET_ERRNO, SECCOMP_RET_ALLOW = 0x0005_0000, 0x7FFF_0000
FILTER = [
    (BPF_LOAD_WORD, 0, 0, 0),
    (BPF_JUMP_IF_EQUAL, 0, 1, IO_URING_SETUP),
    (BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM),
    (BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW),
]


def prctl(*arguments):
    words = [ctypes.c_ulong(argument) for argument in (*arguments, 0, 0, 0)[:5]]
    if ctypes.CDLL(None, use_errno=True).prctl(*words) != 0:
        sys.exit(f"cannot install the seccomp filter: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    instructions = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in FILTER))
    program = ctypes.create_string_buffer(struct.pack("HP", len(FILTER), ctypes.addressof(instructions)))
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program))
    binary = os.environ["SERVER_BINARY"]
    os.execv(binary, [binary, *sys.argv[1:]])
