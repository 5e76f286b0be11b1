// Package devdocker runs the cluster of "trivet dev" or "trivet demo" in a Docker
// container, for a CLI on any system.
//
// The CLI calls [Start], and the program in the container calls [Attach]. They talk over
// the container's standard input and output, which is all that every engine shares with
// its client: Docker Desktop has another kernel, a remote engine has other files, and
// neither has the laptop's loopback. So the container mounts nothing and opens no port.
// The CLI listens on the laptop's loopback, and passes each connection through.
//
// The program ends when its input does, and the engine then removes the container. That
// also happens if the CLI crashes.
package devdocker
