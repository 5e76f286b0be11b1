// This file joins the tests of a released package fsm. It saves the logs that they apply, and a long one
// that it generates, with the results and states that the release gives. fsm/released_test.go reads them.

package fsm

import (
	"bytes"
	"compress/gzip"
	"encoding/gob"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// The logs of tests are left out beyond these sizes.
	maxTestEntries, maxTestBytes = 1500, 4 << 20
	longLogEntries               = 5000
	// maxVariants bounds the attempts to make a command change the state.
	maxVariants = 100
	// stateInterval is the number of entries between two saved states.
	stateInterval = 500
)

var logsFile = flag.String("logs", "", "write the logs to this file")

type recordedStep struct {
	Index, Term uint64
	Entry       []byte
	Results     [][]byte
	Digest      []byte // its first four bytes
	State       []byte // a snapshot, or nil
}

func TestMain(m *testing.M) {
	var mu sync.Mutex
	seen := map[*Machine][]recordedStep{}
	onApply = func(m *Machine, pos Position, e *commandv1.Entry) {
		mu.Lock()
		defer mu.Unlock()
		if len(seen[m]) <= maxTestEntries {
			seen[m] = append(seen[m], recordedStep{Index: pos.Index, Term: pos.Term, Entry: encodeSaved(e)})
		}
	}
	m.Run() // a test that counts allocations fails with the hook
	onApply = func(*Machine, Position, *commandv1.Entry) {}

	byContent := map[string][]recordedStep{}
	for _, log := range seen {
		var content []byte
		for _, step := range log {
			content = append(content, step.Entry...)
		}
		if len(log) <= maxTestEntries && len(content) <= maxTestBytes {
			byContent[string(content)] = log
		}
	}
	var logs [][]recordedStep
	for _, content := range slices.Sorted(maps.Keys(byContent)) {
		logs = append(logs, applySaved(byContent[content]))
	}
	logs = append(logs, applySaved(generateLongLog(logs)))

	var file bytes.Buffer
	compressed, _ := gzip.NewWriterLevel(&file, gzip.BestCompression)
	if err := errors.Join(gob.NewEncoder(compressed).Encode(logs), compressed.Close(), os.WriteFile(*logsFile, file.Bytes(), 0o644)); err != nil {
		panic(err)
	}
}

func encodeSaved(m proto.Message) []byte {
	b, _ := wire.Marshal(m) // what fails to encode is not in a log either
	return b
}

// applySaved adds the outcomes to a log, and cuts it at an entry that stops a server.
func applySaved(log []recordedStep) []recordedStep {
	m := New(Options{})
	for i := range log {
		step, entry := &log[i], new(commandv1.Entry)
		if proto.Unmarshal(step.Entry, entry) != nil {
			return log[:i]
		}
		results, err := m.Apply(Position{Index: step.Index, Term: step.Term}, entry)
		if err != nil {
			return log[:i]
		}
		for _, res := range results {
			step.Results = append(step.Results, encodeSaved(res))
		}
		digest := m.Root().Digest()
		step.Digest = digest[:4]
		if i == len(log)-1 || i%stateInterval == stateInterval-1 {
			var state bytes.Buffer
			_, _ = m.Snapshot().WriteTo(&state)
			step.State = state.Bytes()
		}
	}
	return log
}

// generateLongLog mixes the release's random commands, those of its tests, and ones that are made up from
// the rows of the state. Most of them change the state.
func generateLongLog(tests [][]recordedStep) (log []recordedStep) {
	samples := map[protoreflect.FieldDescriptor][]*commandv1.Command{}
	for _, step := range slices.Concat(tests...) {
		entry := new(commandv1.Entry)
		if proto.Unmarshal(step.Entry, entry) == nil && len(step.Entry) < 1000 {
			for _, c := range entry.GetCommands() {
				samples[opField(c)] = append(samples[opField(c)], c)
			}
		}
	}
	operations := new(commandv1.Command).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields()
	generator := rapid.Custom(func(t *rapid.T) *commandv1.Command { return genCommand(t, 0) })
	m, now := New(Options{}), epoch
	add := func(c *commandv1.Command) *commandv1.Result {
		now += random.Int64N(20e9)
		if random.IntN(200) == 0 {
			now += 13 * 3600e9
		}
		c.Version, c.Time, c.ClockOffset = CommandVersion, now, nil
		entry, pos := &commandv1.Entry{Commands: []*commandv1.Command{c}}, Position{Index: uint64(len(log) + 1), Term: 1}
		log = append(log, recordedStep{Index: pos.Index, Term: pos.Term, Entry: encodeSaved(entry)})
		results, _ := m.Apply(pos, entry)
		return results[0]
	}
	for seed := 0; len(log) < longLogEntries; seed++ {
		c, op := generator.Example(seed), operations.Get(random.IntN(operations.Len()))
		if seed%3 > 0 {
			c = new(commandv1.Command)
			c.ProtoReflect().Mutable(op)
		}
		if seed%3 > 1 && len(samples[op]) > 0 {
			c = proto.CloneOf(pick(samples[op]))
		}
		c.Version = CommandVersion
		if c.GetStartRollout() != nil {
			c.StampedId = fmt.Sprint("rollout-", seed)
		}
		c, isEffective := makeEffective(m.Root(), c, now)
		isRare := c.GetSetLimits() != nil || c.GetPutIdentity() != nil || c.GetPutPolicy() != nil // they hinder the others
		if (isRare || !isEffective) && random.IntN(20) > 0 {
			continue
		}
		// The leader acts on each rollout that it has started.
		if res := add(c); c.GetStartRollout() != nil && res.GetRollout() != nil {
			add(&commandv1.Command{Op: &commandv1.Command_AdvanceRollout{AdvanceRollout: &commandv1.AdvanceRollout{
				Id: res.GetRollout().GetId(), SeenModifyRevision: res.GetRollout().GetModifyRevision(), Step: commandv1.AdvanceRollout_STEP_COUNT,
			}}})
		}
	}
	return log
}

var random = rand.New(rand.NewPCG(1, 1))

func pick[T any](list []T) T { return list[random.IntN(len(list))] }

// makeEffective returns c, or a variant of it that changes a row.
func makeEffective(root *Root, c *commandv1.Command, now int64) (_ *commandv1.Command, ok bool) {
	rows := Diff(nil, root)
	for variant, tries := c, 0; tries < maxVariants && opField(c) != nil; tries++ {
		if p, err := root.Preview(variant, now); err == nil && (p.Writes || c.GetTick() != nil) {
			return variant, true
		}
		if len(rows) == 0 {
			break
		}
		values := values{}
		values.collect(pick(rows).New.ProtoReflect())
		variant = proto.CloneOf(c)
		values.fill(variant.ProtoReflect().Mutable(opField(c)).Message(), 0)
	}
	return c, false
}

// values holds the scalars of a row by their kind, and by their kind and the end of their field's name.
type values map[string][]protoreflect.Value

func keysOf(fd protoreflect.FieldDescriptor) (byKind, byName string) {
	name := string(fd.Name())
	return fd.Kind().String(), fd.Kind().String() + name[strings.LastIndex(name, "_")+1:]
}

func (v values) collect(m protoreflect.Message) {
	m.Range(func(fd protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		if fd.IsList() {
			value = value.List().Get(random.IntN(value.List().Len()))
		}
		if fd.Message() == nil {
			byKind, byName := keysOf(fd)
			v[byKind], v[byName] = append(v[byKind], value), append(v[byName], value)
		} else if !fd.IsMap() {
			v.collect(value.Message())
		}
		return true
	})
}

// fill gives some fields of m new values.
func (v values) fill(m protoreflect.Message, depth int) {
	for i := range m.Descriptor().Fields().Len() {
		fd := m.Descriptor().Fields().Get(i)
		if fd.IsMap() || depth > 2 || random.IntN(3) == 0 {
			continue
		}
		var value protoreflect.Value
		switch byKind, byName := keysOf(fd); {
		case fd.Message() != nil && fd.IsList():
			v.fill(m.Mutable(fd).List().AppendMutable().Message(), depth+1)
			continue
		case fd.Message() != nil:
			v.fill(m.Mutable(fd).Message(), depth+1)
			continue
		case fd.Kind() == protoreflect.BoolKind:
			value = protoreflect.ValueOf(random.IntN(2) == 0)
		case fd.Enum() != nil:
			value = protoreflect.ValueOf(fd.Enum().Values().Get(random.IntN(fd.Enum().Values().Len())).Number())
		case len(v[byName]) > 0:
			value = pick(v[byName])
		case len(v[byKind]) > 0:
			value = pick(v[byKind])
		default:
			continue
		}
		if fd.IsList() {
			m.Mutable(fd).List().Append(value)
		} else {
			m.Set(fd, value)
		}
	}
}
