//go:build linux

package debug

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/logentry"
)

// reopenInterval is the delay between attempts to read a log that the node lacks.
const reopenInterval = 10 * time.Second

var errWorkloadsOnly = errors.New("it shows only its workloads, and not the rest of the machine; " +
	"add --host to trivet dev, or turn off the node's setting modules.workloadsOnly")

// A MachineLog is a log of the whole machine, which a node may lack.
type MachineLog struct {
	dn, title string
	read      func(ctx context.Context, tree *logtree.Tree, opened func()) error
	lack      atomic.Pointer[errs.Error] // nil while the log is read
}

// NewMachineLogs returns the kernel's log and the journal. root is as in [logtree.JournalSource].
// With workloadsOnly, both only say that they are withheld.
func NewMachineLogs(root string, workloadsOnly bool) []*MachineLog {
	logs := []*MachineLog{
		{dn: logtree.KernelDN, title: "the kernel's log", read: new(logtree.KernelSource).Run},
		{dn: logtree.JournalDN, title: "the journal", read: (&logtree.JournalSource{Root: root}).Run},
	}
	if workloadsOnly {
		for _, l := range logs {
			l.read = func(context.Context, *logtree.Tree, func()) error { return errWorkloadsOnly }
		}
	}
	return logs
}

// Run is a [Source]. It enters each new reason for a lack in the log itself, for those who read all logs.
func (l *MachineLog) Run(ctx context.Context, tree *logtree.Tree) error {
	for reported := ""; ; {
		err := l.read(ctx, tree, func() { l.lack.Store(nil) })
		if ctx.Err() != nil {
			return nil
		}
		lack := errs.Errorf(codes.FailedPrecondition, "the node does not read %s: %w", l.title, err)
		l.lack.Store(lack)
		if lack.Message != reported {
			reported = lack.Message
			tree.Append(logtree.Leveled(l.dn, time.Now(), logentry.LeveledLogSeverity_WARNING, "", reported))
		}
		if retry.Sleep(ctx, reopenInterval) != nil {
			return nil
		}
	}
}

// check returns an error if dn is within the log, and the node lacks it.
func (l *MachineLog) check(dn string) error {
	if lack := l.lack.Load(); lack != nil && strings.HasPrefix(dn+".", l.dn+".") {
		return lack
	}
	return nil
}
