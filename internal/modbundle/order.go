package modbundle

import (
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Assignment is what a node is told about a bundle. It travels where a published module has the
// text of its program for the kernel: agents that take it for one fail to compile it, and say
// why.
type Assignment struct {
	Digest Digest
	// Size is that of the bundle, in bytes.
	Size int64
	// Generation grows with every change of what is wanted of the module.
	Generation uint64
	// Term and Revision are when the order was given: nodes refuse older ones.
	Term, Revision uint64
	// Check asks only whether the node could run it.
	Check bool
}

// orderHead is what compilers see first.
const orderHead = "#error \"this module is a bundle of trivet, which this agent cannot run\"\n"

// orderLine begins with what is to be done.
const orderLine = "// trivet %s %s size %d generation %d term %d revision %d\n"

const doRun, doCheck = "bundle", "check"

// String is the text that travels.
func (o Assignment) String() string {
	do := doRun
	if o.Check {
		do = doCheck
	}
	return orderHead + fmt.Sprintf(orderLine, do, o.Digest, o.Size, o.Generation, o.Term, o.Revision)
}

// ParseAssignment reads an order. ok is false for a text that is a program of its own.
func ParseAssignment(code string) (o Assignment, ok bool, err error) {
	line, ok := strings.CutPrefix(code, orderHead)
	if !ok {
		return o, false, nil
	}
	var do, digest string
	if _, err = fmt.Sscanf(line, orderLine, &do, &digest, &o.Size, &o.Generation, &o.Term, &o.Revision); err == nil {
		o.Digest, err = ParseDigest(digest)
	}
	if o.Check = do == doCheck; err == nil && !o.Check && do != doRun {
		err = fmt.Errorf("this node does not know how to %q", do)
	}
	if err != nil || o.Size <= 0 || o.Size > MaxSize {
		return o, true, errs.New(codes.InvalidArgument, ReasonBundle, "the order for a bundle is damaged: %q, %w", line, err)
	}
	return o, true, nil
}

// Before says whether an order was given before another one.
func (o Assignment) Before(other Assignment) bool {
	return o.Term < other.Term || o.Term == other.Term && o.Revision < other.Revision
}
