// Trivet is the manager server, the node daemon and the command-line client in one
// binary.
//
// internal/cmdtree lists the commands. The portable ones are under internal/cli,
// in packages of related commands; the commands that need Linux are in internal/daemon.
package main
