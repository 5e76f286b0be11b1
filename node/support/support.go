//go:build linux

// Package support finds out which features work on this node, and says what the others lack.
//
// It asks the kernel instead of comparing versions, because distributions backport features and
// leave others out. A probe that is inconclusive passes, and leaves the decision to the kernel.
package support

import (
	"errors"
	"strings"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/feature"
)

// requirements lists what each feature needs besides root.
var requirements = map[string][]requirement{
	feature.Intercepts:    {netAdmin, ptrace, lockedMemory, socketLookup},
	feature.Takeover:      {netAdmin, netRaw, ptrace, lockedMemory, kernelTypes},
	feature.CallerAddress: {netAdmin, readSearch, lockedMemory, cgroupPrograms},
	feature.HealthProbes:  {netAdmin, readSearch, lockedMemory, cgroupPrograms, kernelTypes, noLockdown},
	feature.Modules:       {setUID, setGID, kill, moduleHelpers, kernelTypes, noLockdown},
	feature.Profiles:      {ptrace, lockedMemory, perfPrograms, kernelTypes, noLockdown},
	feature.Traces:        {traceFS, noLockdown},
}

// Check returns nil if this process meets the requirements of a name from package feature. Otherwise,
// the error has the reason [feature.ReasonMissing], and says all that is needed. It has no hint, because
// rollouts and warnings about a node carry only a message.
func Check(name string) error {
	// Without privileges, the kernel answers no probe.
	if need := root(); need != "" {
		return newError("%s need %s", name, need)
	}
	var needs []string
	for _, r := range requirements[name] {
		if need := r(); need != "" {
			needs = append(needs, need)
		}
	}
	if needs == nil {
		return nil
	}
	return newError("%s need %s", name, strings.Join(needs, "; they also need "))
}

// Explain returns the error to show for the result of loading one of trivet's own eBPF programs for a
// feature. A user cannot act on the verifier's words, so they are only in the error's metadata.
func Explain(name string, err error) error {
	if err == nil || errs.Reason(err) == feature.ReasonMissing {
		return err
	}
	if missing := Check(name); missing != nil {
		return missing
	}
	if rejection, ok := errors.AsType[*ebpf.VerifierError](err); ok {
		return newError("%s need an eBPF program that this node's Linux %s rejects; "+
			"use a newer kernel, and report this as a bug in trivet", name, Release()).WithMeta("verifier", rejection.Error())
	}
	return err
}

// Describe returns a sentence that starts with the name of a feature, and says why err makes that unavailable.
func Describe(name string, err error) string {
	if err = Explain(name, err); errs.Reason(err) == feature.ReasonMissing {
		return errs.From(err).Message
	}
	return name + " do not work on this node: " + err.Error()
}

func newError(format string, args ...any) *errs.Error {
	return errs.New(codes.FailedPrecondition, feature.ReasonMissing, format, args...)
}

// Release returns the release of the running kernel, as "uname -r" prints it.
func Release() string {
	var u unix.Utsname
	_ = unix.Uname(&u) // fails only for a bad pointer
	return unix.ByteSliceToString(u.Release[:])
}
