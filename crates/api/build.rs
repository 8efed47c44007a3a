//! Compiles `proto/` into message types and the descriptors for gRPC server reflection. Does not need protoc.

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;

#[expect(clippy::disallowed_methods, reason = "the ban on I/O does not apply to a build script")]
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["s2/v1alpha/s2.proto"], ["proto"])?;
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    // Use `Bytes` fields, so that decoding does not copy.
    prost_build::Config::new().bytes(["."]).compile_fds(descriptors)?;
    Ok(())
}
