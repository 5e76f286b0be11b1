package fsm

import (
	"fmt"
	"reflect"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	commandv1 "trivet/proto/trivet/command/v1"
)

// CommandVersion is the highest command version that this build supports. Version 2 adds to the rules of
// version 1, and is unambiguous; see [setAside]. Version 3 restores a backup, and has intercepts that ask
// callers to reconnect.
const CommandVersion uint32 = 3

// firstOp is the lowest field number of an operation in a command.
const firstOp = 16

// applier applies one operation.
type applier struct {
	// minVersion is the command version that introduced the operation.
	minVersion uint32
	apply      func(*tx) *commandv1.Result
}

// on binds an operation's getter to the method that applies it.
func on[O any](minVersion uint32, op func(*commandv1.Command) O, apply func(*tx, O) *commandv1.Result) *applier {
	return &applier{
		minVersion: minVersion,
		apply:      func(t *tx) *commandv1.Result { return apply(t, op(t.cmd)) },
	}
}

// appliers maps each oneof wrapper type to its operation.
var appliers = map[reflect.Type]*applier{
	reflect.TypeFor[*commandv1.Command_InitCluster]():  on(1, (*commandv1.Command).GetInitCluster, (*tx).initCluster),
	reflect.TypeFor[*commandv1.Command_RaiseEpoch]():   on(1, (*commandv1.Command).GetRaiseEpoch, (*tx).raiseEpoch),
	reflect.TypeFor[*commandv1.Command_Tick]():         on(1, (*commandv1.Command).GetTick, (*tx).tick),
	reflect.TypeFor[*commandv1.Command_PutServer]():    on(1, (*commandv1.Command).GetPutServer, (*tx).putServer),
	reflect.TypeFor[*commandv1.Command_RemoveServer](): on(1, (*commandv1.Command).GetRemoveServer, (*tx).removeServer),
	reflect.TypeFor[*commandv1.Command_SetLimits]():    on(1, (*commandv1.Command).GetSetLimits, (*tx).setLimits),
	reflect.TypeFor[*commandv1.Command_StagePart]():    on(3, (*commandv1.Command).GetStagePart, (*tx).stagePart),
	reflect.TypeFor[*commandv1.Command_RestoreState](): on(3, (*commandv1.Command).GetRestoreState, (*tx).restoreState),

	reflect.TypeFor[*commandv1.Command_PutConfig]():    on(1, (*commandv1.Command).GetPutConfig, (*tx).putConfig),
	reflect.TypeFor[*commandv1.Command_DeleteConfig](): on(1, (*commandv1.Command).GetDeleteConfig, (*tx).deleteConfig),

	reflect.TypeFor[*commandv1.Command_PutIdentity]():  on(1, (*commandv1.Command).GetPutIdentity, (*tx).putIdentity),
	reflect.TypeFor[*commandv1.Command_CreateToken]():  on(1, (*commandv1.Command).GetCreateToken, (*tx).createToken),
	reflect.TypeFor[*commandv1.Command_ConsumeToken](): on(1, (*commandv1.Command).GetConsumeToken, (*tx).consumeToken),
	reflect.TypeFor[*commandv1.Command_RevokeToken]():  on(1, (*commandv1.Command).GetRevokeToken, (*tx).revokeToken),
	reflect.TypeFor[*commandv1.Command_PutKey]():       on(1, (*commandv1.Command).GetPutKey, (*tx).putKey),

	reflect.TypeFor[*commandv1.Command_ArriveClient]():       on(1, (*commandv1.Command).GetArriveClient, (*tx).arriveClient),
	reflect.TypeFor[*commandv1.Command_ArriveAgent]():        on(1, (*commandv1.Command).GetArriveAgent, (*tx).arriveAgent),
	reflect.TypeFor[*commandv1.Command_Depart]():             on(1, (*commandv1.Command).GetDepart, (*tx).depart),
	reflect.TypeFor[*commandv1.Command_ExpireSessions]():     on(1, (*commandv1.Command).GetExpireSessions, (*tx).expireSessions),
	reflect.TypeFor[*commandv1.Command_SetSessionPresence](): on(1, (*commandv1.Command).GetSetSessionPresence, (*tx).setSessionPresence),
	reflect.TypeFor[*commandv1.Command_SetGeneration]():      on(1, (*commandv1.Command).GetSetGeneration, (*tx).setGeneration),

	reflect.TypeFor[*commandv1.Command_CreateIntercept](): on(1, (*commandv1.Command).GetCreateIntercept, (*tx).createIntercept),
	reflect.TypeFor[*commandv1.Command_RemoveIntercept](): on(1, (*commandv1.Command).GetRemoveIntercept, (*tx).removeIntercept),
	reflect.TypeFor[*commandv1.Command_ReviewIntercept](): on(1, (*commandv1.Command).GetReviewIntercept, (*tx).reviewIntercept),
	reflect.TypeFor[*commandv1.Command_SetIntercept]():    on(1, (*commandv1.Command).GetSetIntercept, (*tx).setIntercept),
	reflect.TypeFor[*commandv1.Command_PutPolicy]():       on(1, (*commandv1.Command).GetPutPolicy, (*tx).putPolicy),
	reflect.TypeFor[*commandv1.Command_DeletePolicy]():    on(1, (*commandv1.Command).GetDeletePolicy, (*tx).deletePolicy),

	reflect.TypeFor[*commandv1.Command_PutNode]():         on(1, (*commandv1.Command).GetPutNode, (*tx).putNode),
	reflect.TypeFor[*commandv1.Command_RemoveNode]():      on(1, (*commandv1.Command).GetRemoveNode, (*tx).removeNode),
	reflect.TypeFor[*commandv1.Command_DrainNode]():       on(1, (*commandv1.Command).GetDrainNode, (*tx).drainNode),
	reflect.TypeFor[*commandv1.Command_ReportSandboxes](): on(1, (*commandv1.Command).GetReportSandboxes, (*tx).reportSandboxes),
	reflect.TypeFor[*commandv1.Command_CompleteDrain]():   on(1, (*commandv1.Command).GetCompleteDrain, (*tx).completeDrain),
	reflect.TypeFor[*commandv1.Command_ReportWorkloads](): on(1, (*commandv1.Command).GetReportWorkloads, (*tx).reportWorkloads),
	reflect.TypeFor[*commandv1.Command_EnsureAgent]():     on(1, (*commandv1.Command).GetEnsureAgent, (*tx).ensureAgent),
	reflect.TypeFor[*commandv1.Command_UninstallAgents](): on(1, (*commandv1.Command).GetUninstallAgents, (*tx).uninstallAgents),
	reflect.TypeFor[*commandv1.Command_HoldWorkload]():    on(1, (*commandv1.Command).GetHoldWorkload, (*tx).holdWorkload),
	reflect.TypeFor[*commandv1.Command_SyncWorkload]():    on(1, (*commandv1.Command).GetSyncWorkload, (*tx).syncWorkload),
	reflect.TypeFor[*commandv1.Command_DropWorkload]():    on(1, (*commandv1.Command).GetDropWorkload, (*tx).dropWorkload),

	reflect.TypeFor[*commandv1.Command_PutBundle]():       on(1, (*commandv1.Command).GetPutBundle, (*tx).putBundle),
	reflect.TypeFor[*commandv1.Command_UndeployModule]():  on(1, (*commandv1.Command).GetUndeployModule, (*tx).undeployModule),
	reflect.TypeFor[*commandv1.Command_DeleteModule]():    on(1, (*commandv1.Command).GetDeleteModule, (*tx).deleteModule),
	reflect.TypeFor[*commandv1.Command_AssignInstances](): on(1, (*commandv1.Command).GetAssignInstances, (*tx).assignInstances),
	reflect.TypeFor[*commandv1.Command_ReportInstance]():  on(1, (*commandv1.Command).GetReportInstance, (*tx).reportInstance),
	reflect.TypeFor[*commandv1.Command_ReportCounts]():    on(1, (*commandv1.Command).GetReportCounts, (*tx).reportCounts),
	reflect.TypeFor[*commandv1.Command_ResetInstances]():  on(1, (*commandv1.Command).GetResetInstances, (*tx).resetInstances),
	reflect.TypeFor[*commandv1.Command_StartRollout]():    on(1, (*commandv1.Command).GetStartRollout, (*tx).startRollout),
	reflect.TypeFor[*commandv1.Command_ControlRollout]():  on(1, (*commandv1.Command).GetControlRollout, (*tx).controlRollout),
	reflect.TypeFor[*commandv1.Command_ReportPreflight](): on(1, (*commandv1.Command).GetReportPreflight, (*tx).reportPreflight),
	reflect.TypeFor[*commandv1.Command_AdvanceRollout]():  on(1, (*commandv1.Command).GetAdvanceRollout, (*tx).advanceRollout),
	reflect.TypeFor[*commandv1.Command_SetNodePresence](): on(1, (*commandv1.Command).GetSetNodePresence, (*tx).setNodePresence),
	reflect.TypeFor[*commandv1.Command_PutQuestion]():     on(2, (*commandv1.Command).GetPutQuestion, (*tx).putQuestion),
	reflect.TypeFor[*commandv1.Command_EndQuestion]():     on(2, (*commandv1.Command).GetEndQuestion, (*tx).endQuestion),
}

// MinVersion returns the command version that introduced c's operation. The leader
// proposes c only if every server supports that version. ok is false for an unknown
// operation.
func MinVersion(c *commandv1.Command) (version uint32, ok bool) {
	op, ok := appliers[reflect.TypeOf(c.GetOp())]
	if !ok {
		return 0, false
	}
	if c.GetCreateIntercept().GetSpec().GetReconnect() {
		return 3, true
	}
	if c.GetReportSandboxes() != nil {
		return 2, true // logs have it at version 1, but not every server of that version knows it
	}
	if c.GetRaiseEpoch().GetDistrust() != nil || c.GetPutServer().GetServer().GetForked() || usesScopeOrEnd(c) {
		return 2, true
	}
	return op.minVersion, true
}

func usesScopeOrEnd(c *commandv1.Command) bool {
	if start := c.GetStartRollout(); start != nil {
		return start.Scope != nil || start.Duration != nil
	}
	return c.GetAssignInstances().GetScope() != nil || c.GetUndeployModule().GetEndedGeneration() != 0
}

// An UnknownCommandError reports a command from a newer version of trivet. The
// replica stops, because skipping the command would make it diverge.
type UnknownCommandError struct {
	// Position identifies the log entry, and Command is the index within it.
	Position Position
	Command  int
	// Version is the command's version, and Known the highest supported one.
	Version, Known uint32
	// Field is the field number of the unknown operation, or 0 if the version is too
	// new.
	Field uint32
}

func (e *UnknownCommandError) Error() string {
	problem := fmt.Sprintf("has version %d, newer than %d", e.Version, e.Known)
	if e.Field != 0 {
		problem = fmt.Sprintf("uses operation %d, which version %d does not support", e.Field, e.Known)
	}
	return fmt.Sprintf("command %d of log entry %d (term %d) %s: upgrade this server",
		e.Command, e.Position.Index, e.Position.Term, problem)
}

// applierOf returns the applier for a command, or nil if it has no operation.
func applierOf(pos Position, i int, c *commandv1.Command) (*applier, error) {
	unknown := &UnknownCommandError{
		Position: pos, Command: i, Version: c.GetVersion(), Known: CommandVersion,
	}
	if c.GetVersion() > CommandVersion {
		return nil, unknown
	}
	unknown.Field = unknownOp(c)
	if unknown.Field != 0 {
		return nil, unknown
	}
	if c.GetOp() == nil {
		return nil, nil
	}
	op, ok := appliers[reflect.TypeOf(c.GetOp())]
	if !ok {
		unknown.Field = opNumber(c)
		return nil, unknown
	}
	return op, nil
}

// opField returns the field of a command's operation, or nil.
func opField(c *commandv1.Command) protoreflect.FieldDescriptor {
	m := c.ProtoReflect()
	return m.WhichOneof(m.Descriptor().Oneofs().ByName("op"))
}

// OperationName returns the name of a command's operation, such as "PutConfig", or "" if it has none.
func OperationName(c *commandv1.Command) string {
	if fd := opField(c); fd != nil {
		return string(fd.Message().Name())
	}
	return ""
}

// opNumber returns the field number of a command's operation.
func opNumber(c *commandv1.Command) uint32 {
	fd := opField(c)
	if fd == nil {
		return 0
	}
	return uint32(fd.Number())
}

// unknownOp returns the first unknown field number in the operation range, or 0.
func unknownOp(c *commandv1.Command) uint32 {
	rest := c.ProtoReflect().GetUnknown()
	for len(rest) > 0 {
		number, _, n := protowire.ConsumeField(rest)
		if n < 0 {
			return 0
		}
		if number >= firstOp {
			return uint32(number)
		}
		rest = rest[n:]
	}
	return 0
}
