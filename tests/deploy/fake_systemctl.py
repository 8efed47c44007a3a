#!/usr/bin/python3
"""Stands in for `systemctl` in a sandbox, where systemd does not run. It knows only the unit millrace.service.

It takes the commands, user, environment file, writable paths and system call filter from the installed unit, makes
everything else read-only, and waits for READY=1. The other hardening options are not applied.
"""

import collections
import ctypes
import errno
import os
import pathlib
import pwd
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time

RUN = pathlib.Path("/run/systemd")
PID, NOTIFICATIONS, EXIT_STATUS, JOURNAL = (RUN / name for name in ("pid", "notifications", "exit-status", "journal"))
SECCOMP_ALLOW, SECCOMP_ERRNO = 0x7FFF_0000, 0x0005_0000
PR_SET_MDWE = 65


def read_unit():
    paths = [pathlib.Path(prefix, "lib/systemd/system/millrace.service") for prefix in ("/usr/local", "/")]
    unit = collections.defaultdict(list)
    for key, value in re.findall(r"^(\w+)=(.*)$", next(filter(pathlib.Path.exists, paths)).read_text(), re.M):
        unit[key].append(value)
    return unit


def system_calls(names):
    """Expands groups such as @system-service with systemd's own definitions."""
    for name in names:
        if name.startswith("@"):
            listing = subprocess.check_output(["systemd-analyze", "syscall-filter", name], text=True)
            yield from system_calls(re.findall(r"^ +([@\w-]+)$", listing, re.M))
        else:
            yield name


def spawn(unit, line, **variables):
    user, states = pwd.getpwnam(unit["User"][0]), [f"/var/lib/{name}" for name in unit["StateDirectory"][0].split()]
    mode, allowed = unit["StateDirectoryMode"][0], list(system_calls(unit["SystemCallFilter"][0].split()))
    subprocess.run(["install", "-d", "-o", user.pw_name, "-g", unit["Group"][0], "-m", mode, *states], check=True)
    file = pathlib.Path(unit["EnvironmentFile"][0].lstrip("-"))
    variables |= dict(re.findall(r"^(\w+)=(.*)$", file.read_text(), re.M)) if file.exists() else {}

    def confine():
        libc, seccomp = ctypes.CDLL(None), ctypes.CDLL("libseccomp.so.2")
        assert libc.unshare(0x2_0000) == 0  # CLONE_NEWNS
        for path in filter(os.path.exists, [*states, *(path.lstrip("-") for path in unit["ReadWritePaths"])]):
            subprocess.run(["mount", "--rbind", path, path], check=True)
        subprocess.run(["mount", "-o", "remount,bind,ro", "/"], check=True)
        os.setgroups([])
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)
        os.umask(int(unit["UMask"][0], 8))
        libc.prctl(PR_SET_MDWE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        seccomp.seccomp_init.restype = ctypes.c_void_p
        context = ctypes.c_void_p(seccomp.seccomp_init(SECCOMP_ERRNO | errno.EPERM))
        for name in allowed:
            seccomp.seccomp_rule_add(context, SECCOMP_ALLOW, seccomp.seccomp_syscall_resolve_name(name.encode()), 0)
        assert seccomp.seccomp_load(context) == 0

    with open(JOURNAL, "ab") as log:
        return subprocess.Popen(shlex.split(line), cwd="/", env=variables, stdout=log, stderr=log, preexec_fn=confine)


def supervise(unit):
    """Runs the service, and records its notifications and its exit status."""
    listener, address = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), RUN / "notify"
    address.unlink(missing_ok=True)
    listener.bind(str(address))
    address.chmod(0o777)
    service = spawn(unit, unit["ExecStart"][0], NOTIFY_SOCKET=str(address))
    PID.write_text(str(service.pid))

    def record():
        with open(NOTIFICATIONS, "ab", buffering=0) as file:
            while True:
                file.write(listener.recv(4096))

    threading.Thread(target=record, daemon=True).start()
    EXIT_STATUS.write_text(str(service.wait()))
    PID.unlink()


def start(unit):
    if PID.exists():
        return
    NOTIFICATIONS.write_text("")
    EXIT_STATUS.unlink(missing_ok=True)
    with open(JOURNAL, "ab") as log:
        supervisor = subprocess.Popen([__file__, "supervise"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    while "READY=1" not in NOTIFICATIONS.read_text():
        if supervisor.poll() is not None:
            sys.exit(JOURNAL.read_text())
        time.sleep(0.05)


def stop(_):
    if PID.exists():
        os.kill(int(PID.read_text()), signal.SIGTERM)
    while PID.exists():
        time.sleep(0.05)


def reload(unit):
    for line in unit["ExecReload"]:
        if spawn(unit, line, MAINPID=PID.read_text()).wait() != 0:
            sys.exit(1)


def enable(_):
    link = pathlib.Path("/etc/systemd/system/multi-user.target.wants/millrace.service")
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to("/lib/systemd/system/millrace.service")


VERBS = {"enable": [enable], "start": [start], "stop": [stop], "restart": [stop, start], "reload": [reload]}

if __name__ == "__main__":
    verb = sys.argv[1]
    if verb == "is-active":
        sys.exit(0 if PID.exists() else 3)
    elif verb == "supervise":
        supervise(read_unit())
    elif "millrace" in sys.argv:
        for step in VERBS[verb] + ([start] if "--now" in sys.argv else []):
            step(read_unit())
