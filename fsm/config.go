package fsm

import (
	commandv1 "trivet/proto/trivet/command/v1"
)

// Size limits of a configuration entry, in bytes.
const (
	maxConfigKey   = 512
	maxConfigValue = 512 << 10
)

func checkConfigKey(key string) *commandv1.Result {
	switch {
	case key == "":
		return invalid("config key must not be empty")
	case len(key) > maxConfigKey:
		return invalid("config key must not be longer than %d bytes", maxConfigKey)
	}
	return nil
}

// checkConfigRevision implements compare-and-set. want is the expected revision,
// zero if the key must not exist, or nil for no condition.
func (t *tx) checkConfigRevision(key string, want *uint64) *commandv1.Result {
	if want == nil {
		return nil
	}
	row, _ := t.work.configs.get(key)
	have := row.GetModifyRevision()
	if have == *want {
		return nil
	}
	problem := "was changed"
	switch {
	case have == 0:
		problem = "does not exist"
	case *want == 0:
		problem = "already exists"
	}
	return withHint(reject(commandv1.Code_CODE_ABORTED, ReasonConflict,
		"config key %q %s: modify revision is %d, not %d", key, problem, have, *want),
		"read the key again and retry")
}

func (t *tx) putConfig(op *commandv1.PutConfig) *commandv1.Result {
	if res := checkConfigKey(op.GetKey()); res != nil {
		return res
	}
	if n := len(op.GetValue()); n > maxConfigValue {
		return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge,
			"config value of %d bytes is larger than %d", n, maxConfigValue)
	}
	if res := t.checkConfigRevision(op.GetKey(), op.IfModifyRevision); res != nil {
		return res
	}
	old, exists := t.work.configs.get(op.GetKey())
	growth := len(op.GetValue()) - len(old.GetValue())
	// A write that does not grow is always allowed, even above a limit that has been lowered.
	if !exists || growth > 0 {
		l := t.work.limits
		if !exists && uint32(t.work.configs.rows.Len()) >= l.GetConfigKeys() {
			return overLimit("configKeys", uint64(l.GetConfigKeys()), "limit of %d configuration keys reached", l.GetConfigKeys())
		}
		if uint64(t.work.configBytes+growth) > l.GetConfigBytes() {
			return overLimit("configBytes", l.GetConfigBytes(),
				"configuration storage is full: %d of %d bytes used", t.work.configBytes, l.GetConfigBytes())
		}
	}
	t.work.configBytes += growth
	row := &commandv1.ConfigRow{Key: op.GetKey(), Value: op.GetValue()}
	put(t, &t.work.configs, row)
	return withConfig(row)
}

func (t *tx) deleteConfig(op *commandv1.DeleteConfig) *commandv1.Result {
	if res := checkConfigKey(op.GetKey()); res != nil {
		return res
	}
	if res := t.checkConfigRevision(op.GetKey(), op.IfModifyRevision); res != nil {
		return res
	}
	old, _ := t.work.configs.get(op.GetKey())
	t.work.configBytes -= len(old.GetValue())
	drop(t, &t.work.configs, op.GetKey())
	return done()
}
