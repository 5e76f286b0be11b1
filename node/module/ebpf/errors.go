package ebpf

import (
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
)

// Reasons of errors.
const (
	// ReasonDamaged: the object is no object, or not what its manifest says.
	ReasonDamaged = modbundle.ReasonBundle
	// ReasonRejected: the kernel's verifier does not trust the program.
	ReasonRejected = "MODULE_REJECTED"
	// ReasonTooComplex: the verifier has given up.
	ReasonTooComplex = "MODULE_TOO_COMPLEX"
	// ReasonField: the program reads something that the kernel's types do not have.
	ReasonField = "MODULE_FIELD_MISSING"
	// ReasonTarget: the place is not there.
	ReasonTarget = "MODULE_TARGET_MISSING"
	// ReasonSupport: the kernel does not know this kind of program.
	ReasonSupport = "MODULE_NOT_SUPPORTED"
	// ReasonPolicy: a security policy forbids it.
	ReasonPolicy = "MODULE_NOT_ALLOWED"
	// ReasonMemory: the kernel has none for the maps.
	ReasonMemory = "MODULE_TOO_LARGE"
	// ReasonRefused: nobody foresaw this.
	ReasonRefused = "MODULE_REFUSED"
)

// means is what people read for a reason.
var means = map[string]string{
	ReasonDamaged:    "the bundle is damaged",
	ReasonRejected:   "the kernel does not trust the program",
	ReasonTooComplex: "the program is too complex for the kernel, or has no end",
	ReasonField:      "the kernel lacks a field that the program reads",
	ReasonTarget:     "there is nothing to attach the program to",
	ReasonSupport:    "the kernel does not support this",
	ReasonPolicy:     "a security policy of the kernel forbids this",
	ReasonMemory:     "the kernel has no memory for it",
	ReasonRefused:    "the kernel refuses it",
}

// metaProgram is where an error has the function that is to blame, if it is one.
const metaProgram = "program"

// refusal says why a module does not run. program may be empty.
func refusal(reason, program string, err error) *errs.Error {
	if program == "" {
		return errs.New(codes.FailedPrecondition, reason, "%s: %w", means[reason], err)
	}
	return errs.New(codes.FailedPrecondition, reason, "%s (%s): %w", means[reason], program, err).WithMeta(metaProgram, program)
}

// badField is what the library says of a program in which a field could not be found.
const badField = "bad CO-RE relocation"

// loading is how the library names the program that could not be loaded.
var loading = regexp.MustCompile(`program (\w+):`)

// logLines is how much of the verifier's words people get to read, from the end.
const logLines = 12

// classify says what an error of the kernel or of the library means. program is empty if
// the error names it.
func classify(program string, err error) *errs.Error {
	text := err.Error()
	if m := loading.FindStringSubmatch(text); m != nil && program == "" {
		program = m[1]
	}
	if v := (*ebpf.VerifierError)(nil); errors.As(err, &v) {
		log := v.Log[max(0, len(v.Log)-logLines):]
		return refusal(verdict(v, text), program, fmt.Errorf("%w: %s", v.Cause, strings.Join(log, "\n")))
	}
	reason := ReasonRefused
	switch {
	case errors.Is(err, ebpf.ErrNotSupported):
		reason = ReasonSupport
		if strings.Contains(text, "attach Tracing") {
			reason = ReasonTarget
		}
	case errors.Is(err, os.ErrNotExist), errors.Is(err, link.ErrNoSymbol):
		reason = ReasonTarget
		// The kernel has no such file because it has no such probes.
		if strings.Contains(text, "kprobe_events") || strings.Contains(text, "uprobe_events") {
			reason = ReasonSupport
		}
	case errors.Is(err, unix.EPERM):
		reason = ReasonPolicy
	case errors.Is(err, unix.ENOMEM):
		reason = ReasonMemory
	}
	return refusal(reason, program, err)
}

// verdict is why the verifier refuses a program.
func verdict(err error, text string) string {
	switch {
	case strings.Contains(text, badField):
		return ReasonField
	case errors.Is(err, unix.E2BIG), strings.Contains(text, "too large"), strings.Contains(text, "infinite loop"):
		return ReasonTooComplex
	case errors.Is(err, unix.EPERM):
		return ReasonPolicy
	}
	return ReasonRejected
}

func interfaceIndex(name string) (int, error) {
	i, err := net.InterfaceByName(name)
	if err != nil {
		return 0, fmt.Errorf("interface %s: %w", name, errors.Join(err, os.ErrNotExist))
	}
	return i.Index, nil
}
