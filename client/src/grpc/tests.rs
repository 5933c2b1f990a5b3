//! Tests against a scripted gRPC server.
