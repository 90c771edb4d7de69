# Not committed: Java and C++ code runs with the libraries of the very release that
# generated it. "make stubs" checks that what this generates compiles.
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
