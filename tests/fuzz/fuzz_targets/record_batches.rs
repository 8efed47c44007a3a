//! libFuzzer entry point for `targets::record_batches`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|input: &[u8]| targets::record_batches(input));

#[cfg(not(fuzzing))]
fn main() {
    eprintln!("run this with scripts/fuzz");
}
