//! Generates the Rust code for the gRPC package `millrace.v1`, without protoc. Run it in the root of the repository.
//!
//! With `--check`, it changes nothing, and fails if a committed file is out of date.

use std::error::Error;
use std::fs;
use std::path::Path;

use prost_types::FileDescriptorSet;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const HEADER: &str = "//! Generated from `proto/millrace/v1` by `scripts/generate-rust-proto`. Do not edit.\n\n";
/// The files for which the server gets message types. Its control plane needs only descriptors, which saves compile
/// time.
const TYPED_FILES: [&str; 5] = ["errors", "leases", "position", "records", "subscriptions"];

fn main() -> Result<()> {
    let is_check = std::env::args().any(|argument| argument == "--check");
    let compiler = compile()?;
    let descriptors = compiler.file_descriptor_set();
    let module = |code: String| (HEADER.to_owned() + &code).into_bytes();
    let outputs = [
        ("crates/api/src/grpc/descriptors.bin", compiler.encode_file_descriptor_set()),
        ("crates/api/src/grpc/v1.rs", module(server_messages(descriptors.clone())?)),
        ("clients/rust/src/proto.rs", module(client(descriptors)?)),
    ];
    for (path, contents) in outputs {
        if fs::read(path).is_ok_and(|stored| stored == contents) {
            continue;
        }
        if is_check {
            return Err(format!("{path} is out of date. Run scripts/generate-rust-proto").into());
        }
        fs::write(path, contents)?;
    }
    Ok(())
}

fn compile() -> Result<protox::Compiler> {
    let mut files = Vec::new();
    for entry in fs::read_dir("proto/millrace/v1")? {
        files.push(Path::new("millrace/v1").join(entry?.file_name()));
    }
    files.retain(|name| name.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    // The source information has the comments, which `grpcurl describe` prints.
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).include_source_info(true).open_files(files)?;
    Ok(compiler)
}

/// Returns the message types of the server.
fn server_messages(mut descriptors: FileDescriptorSet) -> Result<String> {
    descriptors.file.retain(|file| TYPED_FILES.iter().any(|name| file.name() == format!("millrace/v1/{name}.proto")));
    let out = tempfile::tempdir()?;
    // Use `Bytes` fields, so that decoding does not copy. Comments are left out, because rustdoc would interpret them.
    let mut config = prost_build::Config::new();
    config.bytes(["."]).disable_comments(["."]).enable_type_names().out_dir(out.path()).compile_fds(descriptors)?;
    Ok(fs::read_to_string(out.path().join("millrace.v1.rs"))?)
}

/// Returns the message types and service clients of the Rust client.
fn client(descriptors: FileDescriptorSet) -> Result<String> {
    let out = tempfile::tempdir()?;
    let builder = tonic_prost_build::configure().build_server(false).build_transport(false);
    let builder = builder.codec_path("crate::response_codec::ResponseCodec");
    builder.bytes(".").btree_map(".").out_dir(out.path()).compile_fds(descriptors)?;
    Ok(fs::read_to_string(out.path().join("millrace.v1.rs"))?)
}
