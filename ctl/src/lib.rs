//! The client commands of `kontiki`: kubectl's syntax, output and exit codes, over the gRPC API.
