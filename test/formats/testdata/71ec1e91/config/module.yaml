
name: opens
version: 1.0.0
programs: [{name: on_open, attach: tracepoint, target: syscalls/sys_enter_openat, optional: true}]
params: {min_uid: 1000, paths: [a, b]}
wasmPages: 16
sample: true
budget: {cpu: 5}
