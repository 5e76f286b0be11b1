//go:build linux

// Package sim is a deterministic simulation of the manager. It runs three servers,
// their clients and the network from one goroutine. A seed determines the order and
// timing of every step.
//
// # Scope
//
// The simulation runs the production state machine (package fsm), proposal batching
// (replica.Batcher), the leader's actor tree (package actors), the decision about health
// (serverhealth.Decide), stream presence (presence.View) and the check of a certificate
// against the state (identity.Verifier).
// It models Raft, the forwarding of writes and keepalives,
// connections, agents, clients, configuration writers, and nodes to which an operator
// rolls out good and bad versions of a module.
//
// Each server has its own stepper.Stepper, and therefore its own run queue and wall
// clock. A step handles one actor message, fires one timer, resumes one worker or
// runs one model event. The next step is always chosen at random.
//
// # Faults
//
// Servers crash and restart, pause and resume with stale state, lag, install
// snapshots, and lose leadership through partitions (including asymmetric ones),
// pauses or spontaneous elections. Messages are delayed, reordered, lost and
// duplicated. Wall clocks are skewed. Peers crash, depart, switch servers, close
// their streams and reconnect. The leader's actors and workers panic, once or until
// their supervisors give up. A server has a full or slow disk, and at the end all three have
// the same such fault.
//
// # Procedures
//
// After the faults, an operator restores snapshots, recovers from a lost quorum, replaces
// servers and starts one from an old copy of its disk, while denied users try to get in.
// It also lets a server catch up from a snapshot, moves the leadership, saves backups,
// rotates keys and registers bundles.
//
// # Strikes
//
// Within each of these operations, the seed picks one of its messages or log writes. Right
// after it, one server or all are killed, frozen or cut off, and later return in a random
// order. The operator checks the cluster, and then repeats the operation.
//
// # Invariants
//
// A run fails as soon as it breaks one of [Invariants].
//
// # Usage
//
// "make sim" calls [SearchFor]. A [Simulator] runs one seed at a time. Equal options produce identical runs in
// any process, as Result.Hash confirms. Options.Inject introduces a [Bug] to test
// the checks themselves.
package sim
