//! The priorities of threads in the kernel's scheduler.
//!
//! A thread that wakes up on a busy CPU usually waits for the next tick, which takes up to 4 ms. Since Linux 6.12, it
//! preempts the running thread if it has requested a shorter time slice. That needs no privilege, and does not change
//! its share of the CPU. Older kernels ignore the request.
#![allow(unsafe_code)]

use rustix::process::{getpid, getpriority_process};

/// Makes the calling thread run soon after it wakes up. The kernel's threads for its io_uring inherit that.
pub fn prioritize_thread() {
    set_attributes(0, FOREGROUND_SLICE_NS);
}

/// Gives the calling thread the default time slice, and the nice value of the process plus `increment`.
pub fn deprioritize_thread(increment: i32) {
    set_attributes(increment, 0);
}

/// A failure is ignored, because the thread also works with the attributes that it has.
fn set_attributes(nice_increment: i32, slice_ns: u64) {
    let Ok(process_nice) = getpriority_process(Some(getpid())) else { return };
    let attributes = libc::sched_attr {
        size: ATTRIBUTES_BYTES,
        sched_policy: 0,
        sched_flags: KEEP_POLICY,
        sched_nice: process_nice + nice_increment,
        sched_priority: 0,
        sched_runtime: slice_ns,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads only `ATTRIBUTES_BYTES` bytes of `attributes`, which outlives the call.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// The shortest slice that the kernel grants.
const FOREGROUND_SLICE_NS: u64 = 100_000;
/// `SCHED_FLAG_KEEP_POLICY`, so that a policy which the operator has chosen remains.
const KEEP_POLICY: u64 = 0x08;
const ATTRIBUTES_BYTES: u32 = 48;
const _: () = assert!(size_of::<libc::sched_attr>() >= ATTRIBUTES_BYTES as usize);
