package fsm

import (
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxCommandBytes bounds a command, and so the rows made from it. Proposers reject
// large commands earlier; this backstop keeps snapshots readable.
const maxCommandBytes = 1 << 20

// changes collects the changes that the commands of one entry have made.
type changes struct {
	events []Event
	// replaced is the size of the events' old rows, in bytes.
	replaced int
}

// A tx applies one command. It cannot roll back, so operations must validate before
// they write.
type tx struct {
	changes
	work *Root
	enc  *encoder
	cmd  *commandv1.Command
	// start is the index of this command's first event.
	start  int
	record auditMode
	// aside is nil in a preview.
	aside *setAside
}

func (t *tx) revision() uint64 { return t.work.revision }

// execute validates and applies the command.
func (t *tx) execute(op *applier) *commandv1.Result {
	res := t.checkAndApply(op)
	// A retry reports the revision at which the command ran.
	if !res.GetRepeated() {
		res.Revision = t.revision()
	}
	return res
}

func (t *tx) checkAndApply(op *applier) *commandv1.Result {
	if op == nil {
		return invalid("command has no operation")
	}
	if v := t.cmd.GetVersion(); v < op.minVersion {
		return invalid(
			"command has version %d, but its operation requires version %d",
			v, op.minVersion)
	}
	if size := proto.Size(t.cmd); size > maxCommandBytes {
		return reject(commandv1.Code_CODE_RESOURCE_EXHAUSTED, ReasonTooLarge,
			"command of %d bytes is larger than %d", size, maxCommandBytes)
	}
	// This comes before the lookup of a retry: a denied identity gets no stored results either.
	if row, ok := t.work.identities.get(t.cmd.GetIdentity()); ok && row.GetDenied() {
		return reject(commandv1.Code_CODE_PERMISSION_DENIED, ReasonIdentityDenied,
			"identity %s is denied: %s", row.GetUri(), row.GetReason())
	}
	request := t.cmd.GetRequestId()
	if t.cmd.GetRestoreState() != nil {
		request = nil // a restore replaces the stored results, so it recognizes a retry by itself
	}
	// This comes before the term check: a retry gets its stored result in any term.
	slot, early := t.admitRequest(request)
	if early != nil {
		return early
	}
	if want := t.cmd.GetExpectedTerm(); want != 0 && want != t.work.position.Term {
		// The rejection is not stored, but admitRequest may have released results.
		if slot != nil {
			t.refreshWriter(slot)
		}
		return reject(commandv1.Code_CODE_ABORTED, ReasonStaleTerm,
			"decided in term %d, applied in term %d", want, t.work.position.Term)
	}
	res := op.apply(t)
	res.Revision = t.revision()
	res.Message, res.Hint = stringsx.Truncate(res.GetMessage(), maxResultText), stringsx.Truncate(res.GetHint(), maxResultText)
	// The text is stored with the result, because only a retry may get to log it.
	res.Audit = t.describeForAudit(res)
	if slot != nil {
		t.storeResult(slot, res)
	}
	return res
}

// put stamps the revisions of an unpublished row, stores it and records an event.
func put[R any](t *tx, tb *table[R], row R) {
	key := tb.kind.key(row)
	create := t.revision()
	if old, ok := tb.get(key); ok {
		create, _ = tb.kind.revisions(old)
	}
	tb.kind.stamp(row, create, t.revision())
	s, old := tb.set(t.enc, &t.work.sum, key, row)
	if !tb.kind.silent {
		t.events = append(t.events, Event{
			Revision: t.revision(), Table: tb.kind.id, Key: key, Op: Put,
			Old: rowMessage(old), New: rowMessage(s),
		})
		if old != nil {
			t.replaced += old.size
		}
	}
}

// drop deletes a row and records an event. It returns the row's size, or 0 if it
// did not exist.
func drop[R any](t *tx, tb *table[R], key string) int {
	old := tb.remove(&t.work.sum, key)
	if old == nil {
		return 0
	}
	if !tb.kind.silent {
		t.events = append(t.events, Event{
			Revision: t.revision(), Table: tb.kind.id, Key: key, Op: Delete, Old: rowMessage(old),
		})
		t.replaced += old.size
	}
	return old.size
}

// edit returns a shallow copy of a published row. Assign new values to its fields,
// but do not modify their contents.
func edit[M proto.Message](row M) M {
	from := row.ProtoReflect()
	to := from.New()
	from.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		to.Set(fd, v)
		return true
	})
	to.SetUnknown(from.GetUnknown())
	return to.Interface().(M)
}

// reject returns the result of a rejected command with a specific reason.
func reject(
	code commandv1.Code, reason, format string, args ...any,
) *commandv1.Result {
	return &commandv1.Result{Code: code, Reason: reason, Message: fmt.Sprintf(format, args...)}
}

// errorf returns a rejection without a specific reason.
func errorf(code commandv1.Code, format string, args ...any) *commandv1.Result {
	return reject(code, "", format, args...)
}

// invalid returns an INVALID_ARGUMENT rejection.
func invalid(format string, args ...any) *commandv1.Result {
	return errorf(commandv1.Code_CODE_INVALID_ARGUMENT, format, args...)
}

func withHint(res *commandv1.Result, format string, args ...any) *commandv1.Result {
	res.Hint = fmt.Sprintf(format, args...)
	return res
}

// addNotice appends to the message of a successful result, which its audit text repeats.
func addNotice(res *commandv1.Result, format string, args ...any) {
	if res.GetMessage() != "" {
		res.Message += "; "
	}
	res.Message += fmt.Sprintf(format, args...)
}

// Constructors of successful results.

func done() *commandv1.Result { return &commandv1.Result{} }

func withSession(row *commandv1.SessionRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Session{Session: row}}
}

func withIntercept(row *commandv1.InterceptRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Intercept{Intercept: row}}
}

func withNode(row *commandv1.NodeRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Node{Node: row}}
}

func withWorkload(row *commandv1.WorkloadRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Workload{Workload: row}}
}

func withConfig(row *commandv1.ConfigRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Config{Config: row}}
}

func withToken(row *commandv1.TokenRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Token{Token: row}}
}

func withKey(row *commandv1.KeyRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Key{Key: row}}
}

func withServer(row *commandv1.ServerRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Server{Server: row}}
}

func withBundle(row *commandv1.BundleRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Bundle{Bundle: row}}
}

func withModule(row *commandv1.ModuleRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Module{Module: row}}
}

func withRollout(row *commandv1.RolloutRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Rollout{Rollout: row}}
}
