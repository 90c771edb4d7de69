# The Java and C++ output is not committed, because it works only with the protobuf
# runtime version that generated it. "make test-stubs" verifies that it compiles.
version: v2
clean: true
plugins:
  - protoc_builtin: java
    out: java
  - local: grpc_java_plugin
    out: java
  - protoc_builtin: cpp
    out: cpp
  - local: grpc_cpp_plugin
    out: cpp
