wasmPages: 2048
