//go:build linux

package chaos

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/modules"
)

// Both modules are copies of signal-snoop. Their parameters identify them in the kernel:
// pid is this process, and signal is eventSignal plus the version.
const (
	// ledgerModule records emitEvent. Its bundle and rows must survive every fault.
	ledgerModule  = "ledger"
	ledgerVersion = 0
	// rolloutModule gets a new version during most faults.
	rolloutModule = "rollout"

	eventSignal   = unix.SIGWINCH // ignored by default
	eventInterval = 200 * time.Millisecond
	// firstEvent avoids the values of si_code that have a meaning.
	firstEvent = 1000
)

// moduleState is the desired state of the modules.
type moduleState struct {
	// program is the name of this run's eBPF programs.
	program string
	// version is the deployed version of rolloutModule, and built the highest one.
	version, built int
	// lastEvent is the number of the latest event.
	lastEvent atomic.Int64
}

func formatVersion(version int) string { return fmt.Sprintf("1.%d.0", version) }

func (r *run) installModules(ctx context.Context) error {
	// The ELF file needs the length and the suffix of the original name.
	r.modules.program = "c" + rand.Text()[:2] + "signal"
	r.modules.lastEvent.Store(firstEvent)
	r.repeat(eventInterval, func(context.Context) { r.emitEvent() })
	if err := r.deploy(ctx, ledgerModule, ledgerVersion); err != nil {
		return err
	}
	return r.rollOut(ctx)
}

// emitEvent signals this process, with the event's negated number as si_code. The nodes
// share a kernel, so each of them records every event.
func (r *run) emitEvent() {
	info := unix.Siginfo{Signo: int32(eventSignal), Code: -int32(r.modules.lastEvent.Add(1))}
	_, _, errno := unix.Syscall(unix.SYS_RT_SIGQUEUEINFO, uintptr(os.Getpid()), uintptr(eventSignal), uintptr(unsafe.Pointer(&info)))
	if errno != 0 {
		r.abort(fmt.Errorf("emit an event: %w", errno))
	}
}

func (r *run) deploy(ctx context.Context, name string, version int, flags ...string) error {
	file, err := r.writeBundle(name, version, int(eventSignal)+version, nil)
	if err != nil {
		return err
	}
	return r.command(append([]string{"module", "deploy", file, "--bake", "0"}, flags...)...)(ctx)
}

// writeBundle returns the file of a version that records a signal. guest may be nil.
func (r *run) writeBundle(name string, version, signal int, guest []byte) (string, error) {
	bundle, err := modules.Bundle("signal-snoop")
	if err != nil {
		return "", err
	}
	bundle.Wasm = guest
	const original = "on_signal"
	program := r.modules.program
	manifest := strings.NewReplacer("signal-snoop", name, "1.0.0", formatVersion(version), original, program).Replace(string(bundle.Source))
	bundle.Source = fmt.Appendf(nil, "%s\nparams: {pid: %d, signal: %d}\n", manifest, os.Getpid(), signal)
	for arch, object := range bundle.Objects {
		bundle.Objects[arch] = bytes.ReplaceAll(object, []byte(original), []byte(program))
	}
	data, err := bundle.Pack()
	if err != nil {
		return "", err
	}
	file := r.cluster.Path(name + ".trivet")
	return file, os.WriteFile(file, data, 0o600)
}

// trappingGuest is a guest whose trivet_event traps. Its lines are the header and the sections
// for types, functions, memory, exports and code.
const trappingGuest = "\x00asm\x01\x00\x00\x00" +
	"\x01\x0a\x02\x60\x00\x01\x7f\x60\x01\x7f\x01\x7f" +
	"\x03\x04\x03\x00\x01\x01" +
	"\x05\x03\x01\x00\x02" +
	"\x07\x35\x04\x06memory\x02\x00\x0atrivet_abi\x00\x00\x0ctrivet_input\x00\x01\x0ctrivet_event\x00\x02" +
	"\x0a\x0f\x03\x04\x00\x41\x02\x0b\x04\x00\x41\x10\x0b\x03\x00\x00\x0b"

// rollOutBroken deploys a version that fails on every event, and checks that it ends in its first wave.
func (r *run) rollOutBroken(ctx context.Context) error {
	r.modules.built++
	file, err := r.writeBundle(rolloutModule, r.modules.built, int(eventSignal), []byte(trappingGuest))
	if err != nil {
		return err
	}
	r.logf("  trivet module deploy of a broken version")
	// The first wave has one node, and its first counts are due after two seconds.
	out := r.runAs(ctx, r.operator, "module", "deploy", file, "--waves", "1", "--bake", "16s")
	if out.code == 0 || !strings.Contains(out.stderr, "rolled back") {
		return &Violation{CheckPrograms, "a broken version was not rolled back: " + out.String()}
	}
	// A node keeps the last error of a version after a rollback.
	var status struct{ Items []struct{ LastError string } }
	if err := r.query(ctx, "module", "status", rolloutModule).parse(&status); err != nil {
		return &Violation{CheckCommands, err.Error()}
	}
	reached := 0
	for _, n := range status.Items {
		if strings.HasPrefix(n.LastError, formatVersion(r.modules.built)+": unreachable") {
			reached++
		}
	}
	if reached != 1 {
		return &Violation{CheckPrograms, fmt.Sprintf("a broken version has failed on %d nodes, want only the first: %s", reached, out)}
	}
	r.count(countStopped, 1)
	return nil
}

// rollOut deploys a new version in two waves. Every third time, a broken one comes first.
func (r *run) rollOut(ctx context.Context) error {
	// Its check has to read from every node.
	if r.modules.built%4 == 1 && len(r.nodesIn(nodeUp)) == len(r.nodes) {
		if err := r.rollOutBroken(ctx); err != nil {
			return err
		}
	}
	r.modules.built++
	r.modules.version = r.modules.built
	if err := r.deploy(ctx, rolloutModule, r.modules.version, "--waves", "50"); err != nil {
		return err
	}
	r.count(countRollouts, 1)
	return r.await(ctx, CheckPrograms, r.checkPrograms)
}

// awaitSink waits until each working node has exported a new event, and checks all
// rows up to that event.
func (r *run) awaitSink(ctx context.Context) error {
	last := r.modules.lastEvent.Load() + 1
	for _, n := range r.nodesIn(nodeUp) {
		if err := r.await(ctx, CheckSink, func(ctx context.Context) error { return r.checkSink(ctx, n, last) }); err != nil {
			return err
		}
	}
	return nil
}

// checkSink compares the rows of n in PostgreSQL with the emitted events and with the
// node's store. The rows must extend at least to the event atLeast.
func (r *run) checkSink(ctx context.Context, n *node, atLeast int64) error {
	from := fmt.Sprintf("FROM %s WHERE node = '%s' AND code < 0", ledgerModule, n.Name)
	rows, err := r.postgres.Query(ctx, fmt.Sprintf(
		"SELECT coalesce(max(-code), 0), count(*), count(DISTINCT code), count(*) FILTER (WHERE -code > %d) %s", n.verified, from))
	if err != nil {
		return err
	}
	var last, total, distinct, fresh int64
	if _, err := fmt.Sscan(strings.Join(rows[0], " "), &last, &total, &distinct, &fresh); err != nil {
		return err
	}
	switch {
	case total != distinct:
		return &Violation{CheckSink, fmt.Sprintf("%s exported %d rows for %d events", n.Name, total, distinct)}
	case last < atLeast:
		return fmt.Errorf("%s exported events up to %d, want %d", n.Name, last, atLeast)
	case fresh != last-n.verified && !n.mayLoseEvents:
		return &Violation{CheckSink, fmt.Sprintf("%s exported only %d of the events %d to %d", n.Name, fresh, n.verified+1, last)}
	}
	if r.hasQuorum() {
		var stored struct{ N int64 }
		sql := fmt.Sprintf("SELECT count(*) AS n %s AND code >= %d", from, -last)
		if err := r.runAs(ctx, r.operator, "sql", sql, "--node", n.Name, "-o", "jsonl").decode(&stored); err != nil {
			return err
		}
		if stored.N != total {
			message := fmt.Sprintf("%s stores %d rows up to event %d, but PostgreSQL has %d", n.Name, stored.N, last, total)
			return &Violation{CheckSink, message}
		}
	}
	r.count(countRows, int(fresh))
	n.verified = last
	return nil
}
