//go:build linux

// Package node contains the node daemon's configuration and the entry points of its
// processes, which all run the same executable:
//
//	trivet node      Run         package supervisor  restarts children, owns listeners
//	  ├─ node traffic    RunTraffic  package traffic     intercepts and tunnels
//	  ├─ node modules    RunModules  package module      modules and profiles (optional)
//	  └─ node debug      RunDebug    package debug       logs, traces, images (optional)
//
// The children do not import each other. They reach the supervisor through package
// ipc, and the manager through packages control and relayclient. Package workload
// discovers pods, and package lease ends the connections that lose their permission.
//
// # Guarantees
//
//   - New connections reach the application within a second of the traffic process
//     crashing or hanging.
//   - Without a manager, the node keeps its last assignment.
//   - A stolen connection that falls back to the application loses no data. Once the
//     client has accepted it, a tunnel that cannot resume resets it.
//   - When Run returns, no traffic is stolen and all listeners are closed.
//   - An upgrade breaks neither established nor new connections.
//
// # Signals
//
// SIGHUP reloads the workloads file and the credentials. SIGUSR2 starts the installed
// binary, which rereads the configuration and takes over the node. The replaced traffic
// process keeps its established connections for up to Config.DrainTimeout.
package node
