# Generates Go code next to each .proto file. go.mod pins the plugin versions.
version: v2
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
    opt: module=trivet
    strategy: all
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
    opt: module=trivet
    strategy: all
