# `buf generate` writes the stubs to gen/.
version: v2
inputs:
  - proto_file: ../../proto/messaging.proto
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-go-grpc]
    out: gen
    opt: paths=source_relative
