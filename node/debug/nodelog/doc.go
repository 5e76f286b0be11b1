//go:build linux

// Package nodelog forwards logs from a node's processes to its debug process.
//
// Each process copies its log records and crash output to a FIFO in the state
// directory, which the debug process reads into a log tree.
//
//   - Logging never blocks. If the pipe is full, records are dropped, and their
//     count is sent once there is room.
//   - The pipe buffers records while the debug process restarts.
//   - Writes are atomic, even with several writers. Long messages are split into
//     several records.
//   - Any other data in the pipe, such as a stack trace, becomes raw entries.
package nodelog
