//! Generates tonic's services for the control plane of `millrace.v1`, and implements each of them for `Relay`.
//!
//! All methods exchange encoded messages through one codec. No message types are generated, so tonic's decoding and
//! encoding are compiled once instead of once for each method.

use std::fmt::Write as _;

use prost_types::FileDescriptorSet;
use tonic_build::CodeGenBuilder;
use tonic_build::manual::{Method, Service};

const IMPORTS: &str =
    "use tonic::codegen::Service as _; use super::{BytesCodec, HttpRequest, Relay, Reply, Request, ResponseFuture};";
/// The services that are served directly on hyper.
const DATA_PLANE: [&str; 3] = ["RecordService", "LeaseService", "SubscriptionService"];

/// Returns the code of the module.
pub(crate) fn generate(descriptors: &FileDescriptorSet) -> crate::Result<String> {
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let mut code = IMPORTS.to_owned();
    let mut names = String::new();
    let mut arms = String::new();
    for service in services.filter(|service| !DATA_PLANE.contains(&service.name())) {
        let (name, module) = (service.name(), format!("{}_server", snake_case(service.name())));
        let mut builder = Service::builder().package("millrace.v1").name(name);
        writeln!(code, "#[tonic::async_trait]\nimpl {module}::{name} for Relay {{")?;
        for method in &service.method {
            let function = snake_case(method.name());
            writeln!(code, "async fn {function}(&self, request: Request) -> Reply {{ self.relay(request).await }}")?;
            let method = Method::builder().name(function).route_name(method.name()).codec_path("super::BytesCodec");
            builder = builder.method(method.input_type("bytes::Bytes").output_type("bytes::Bytes").build());
        }
        writeln!(code, "}}\n{}", CodeGenBuilder::new().emit_package(true).generate_server(&builder.build(), ""))?;
        write!(names, "{module}::SERVICE_NAME, ")?;
        writeln!(arms, "{name:?} => Some({module}::{name}Server::new(relay).call(request)),")?;
    }
    writeln!(code, "pub const SERVICES: &[&str] = &[{names}];")?;
    writeln!(code, "pub fn call(service: &str, relay: Relay, request: HttpRequest) -> Option<ResponseFuture> {{")?;
    writeln!(code, "match service {{\n{arms}_ => None,\n}} }}")?;
    Ok(prettyplease::unparse(&syn::parse_file(&code)?))
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
