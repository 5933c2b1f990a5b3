//! Compiles the external gRPC provider's protocol with protox, so that no `protoc` has to be
//! installed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=externalgrpc.proto");
    let descriptors = protox::compile(["externalgrpc.proto"], ["."])?;
    Ok(tonic_prost_build::configure().build_server(false).compile_fds(descriptors)?)
}
