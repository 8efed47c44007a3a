//! The priority of background threads in the kernel's scheduler.

use rustix::process::{getpid, getpriority_process, setpriority_process};

/// Sets the nice value of the calling thread to that of the process plus `increment`, if that is permitted.
///
/// On Linux the nice value is per thread, and is inherited by the threads that it starts.
pub fn deprioritize_thread(increment: i32) {
    if let Ok(process_nice) = getpriority_process(Some(getpid())) {
        let _ = setpriority_process(None, process_nice + increment);
    }
}
