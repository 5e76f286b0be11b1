//go:build linux

// Package chaos runs real trivet processes on a simulated network (test/kit/netsim) and
// injects one fault after another.
//
// [Execute] starts three servers and the load of a [Suite]. It then injects random
// permutations of the suite's faults, and waits for the recovery after each. The first
// violation ends the faults. The seed fixes their order, targets and variants, but not
// their timing.
//
//   - [Raft] injects brief faults into the servers. Its clients (package load) record a
//     history, which must be consistent (package check). Every fault must provably take
//     effect, and a majority must keep accepting writes. Meanwhile, a node relays an
//     intercept, on which no connection may break, and with root a module is rolled out.
//   - [Operate] restores, recovers and replaces the servers with the documented commands.
//     No denied user may get in, and no acknowledged write may be gone unless a command or
//     doctor says so.
//   - [Strike] kills, freezes or cuts off servers and commands in the middle of an operation,
//     at a moment taken from its packets and file changes. Each strike has a seed of its own,
//     several clusters share the strikes, and a violation ends only its cluster.
//   - [System] adds two nodes, their pods, PostgreSQL and several laptops, and acts only
//     through CLI commands. A fault updates a model of the desired state and names the
//     connections that it may break. The kernel, the traffic, PostgreSQL and the CLI's
//     reports must match the model, once during the fault and once after the documented
//     repair. Any other broken connection is a violation, as is a wrong byte at any time.
//   - [Soak] churns the same installation without faults, and fails if a process grows.
//   - [Siege] runs the chart's configuration, limits and RBAC against a Kubernetes API
//     server, and lets callers without a grant attack every listener (package hostile). No
//     process may end and no volume fill, and afterward everything must work.
//
// [Result.Page] draws a run of [Raft]. Package planted shows that the checks can fail.
//
// Without root, only [Operate] and the faults of [Raft] and [Strike] that leave the network alone can run.
//
// Runs share no names, ports or namespaces, so several can proceed at the
// same time, and the checks allow for a busy machine. If a run is killed, only its mounts
// remain, which the next run removes, and the empty cgroups of a siege.
package chaos
