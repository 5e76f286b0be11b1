// Package dockercmd reads and rewrites the command lines of Docker and Compose.
//
// A container is started by its engine, and so inherits nothing from the command that asks
// for it. [Join] therefore changes "docker run" and "docker compose up" to use a session's
// sidecar, and [CheckNative] refuses such commands in a session that has none.
package dockercmd
