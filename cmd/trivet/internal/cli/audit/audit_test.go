//go:build linux

package audit

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/api/operatorapi"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestMain(m *testing.M) { clitest.Main(m) }

// populateAudit gives the fake manager three security records and two action
// records produced by a real state machine.
func populateAudit(t *testing.T, fx *clitest.Fixture) {
	t.Helper()
	m := fsm.New(fsm.Options{})
	identity := func(denied bool) *commandv1.Command {
		return &commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{
			Uri: "spiffe://test/client/eve", Denied: denied, Reason: "left the team",
		}}}
	}
	config := func(key string) *commandv1.Command {
		return &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key, Value: []byte("not shown")}}}
	}
	for i, c := range []*commandv1.Command{identity(true), config("trivet/a"), identity(false), config("trivet/b"), identity(true)} {
		c.Version, c.Time, c.Identity = fsm.CommandVersion, clitest.Epoch.Add(time.Duration(i)*time.Second).UnixNano(), "spiffe://test/operator/olga"
		if _, err := m.Apply(fsm.Position{Index: uint64(i + 1), Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}}); err != nil {
			t.Fatal(err)
		}
	}
	fx.Manager.Change(func() {
		for _, class := range []commandv1.AuditClass{commandv1.AuditClass_AUDIT_CLASS_SECURITY, commandv1.AuditClass_AUDIT_CLASS_ACTION} {
			for row := range m.Root().Audit(class, 0) {
				fx.Manager.Audit = append(fx.Manager.Audit, operatorapi.ToAuditRecord(row))
			}
		}
		for _, head := range m.Root().Meta().GetAudit() {
			fx.Manager.AuditHeads = append(fx.Manager.AuditHeads, operatorapi.ToAuditHead(head))
		}
	})
}

func TestAuditCommands(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	clitest.Populate(fx)
	fx.Golden("audit-empty", "audit list", "audit verify")
	populateAudit(t, fx)
	fx.Golden("audit", "audit list", "audit list -o wide", "audit list --class action -o json", "audit list --class security --after 2 -o jsonl",
		"audit list --class gossip", "audit export", "audit verify", "audit verify -o json", "audit verify nowhere.jsonl", "audit verify x --class action")
}

func TestVerifyExport(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	clitest.Populate(fx)
	populateAudit(t, fx)
	out, stderr, code := fx.Run("audit", "export")
	if code != 0 {
		t.Fatalf("export: exit %d, %s", code, stderr)
	}
	lines := strings.SplitAfter(strings.TrimSuffix(out, "\n"), "\n")
	if len(lines) != 7 { // 5 records, 2 heads
		t.Fatalf("export has %d lines, want 7:\n%s", len(lines), out)
	}
	path := filepath.Join(t.TempDir(), "audit.jsonl")
	verify := func(lines ...string) (string, string, int) {
		t.Helper()
		if err := os.WriteFile(path, []byte(strings.Join(lines, "")), 0o600); err != nil {
			t.Fatal(err)
		}
		return fx.Run("audit", "verify", path)
	}
	if out, stderr, code := verify(lines...); code != 0 || strings.Count(out, "intact") != 2 {
		t.Errorf("unmodified export: exit %d\n%s%s", code, out, stderr)
	}
	without := func(i int) []string { return append(append([]string{}, lines[:i]...), lines[i+1:]...) }
	changed := func(i int, from, to string) []string {
		out := append([]string{}, lines...)
		out[i] = strings.Replace(out[i], from, to, 1)
		if out[i] == lines[i] {
			t.Fatalf("line %d has no %q: %s", i+1, from, lines[i])
		}
		return out
	}
	for name, c := range map[string]struct {
		lines []string
		code  int
		want  string
	}{
		"modified subject":     {changed(1, "eve", "bob"), 1, "class security: record 2 was modified"},
		"error names the line": {changed(1, "eve", "bob"), 1, "(line 2 of " + path + ")"},
		"modified detail":      {changed(2, "left", "joined"), 1, "record 3 was modified"},
		"missing record":       {without(1), 1, "class security: record 3 follows record 1: records are missing"},
		"missing first record": {without(0), 1, "class security: records 1 to 1 are missing"},
		"missing class":        {lines[3:], 1, "class security: records 1 to 3 are missing"},
		"missing last record":  {without(2), 1, "class security: last record 2 does not match chain head 3"},
		"missing heads":        {lines[:5], 1, "without a chain head"},
		"truncated line":       {append(append([]string{}, lines[:3]...), lines[3][:40]), 2, "read line 4"},
		"not JSON":             {[]string{"hello\n"}, 2, "read line 1"},
		"empty file":           {nil, 2, "is empty"},
		"unknown field":        {changed(4, `"number"`, `"nummer"`), 2, "read line 5"},
	} {
		out, stderr, code := verify(c.lines...)
		if code != c.code || !strings.Contains(stderr, c.want) || !strings.Contains(stderr, "Hint:") || out != "" {
			t.Errorf("%s: exit %d, want %d and %q:\n%s%s", name, code, c.code, c.want, out, stderr)
		}
	}
	// Consecutive exports can be concatenated.
	_, _, code = verify(append(append([]string{}, lines[:2]...), "{\"head\":"+strings.TrimSpace(fmt.Sprintf(
		`{"class":"AUDIT_CLASS_SECURITY","number":"2","hash":%q,"oldest":"1"}`, hashOf(t, lines[1])))+"}\n", lines[2], lines[3], lines[4], lines[5], lines[6])...)
	if code != 0 {
		t.Errorf("concatenated exports: exit %d, want 0", code)
	}
	// These exports begin in the middle of a chain, or after its end.
	for _, flags := range []string{"--after 2", "--after 9", "--new"} {
		export, _, _ := fx.Run(strings.Fields("audit export " + flags)...)
		if _, stderr, code := verify(export); code != 0 {
			t.Errorf("export %s: verify exits %d, want 0: %s", flags, code, stderr)
		}
	}
}

// hashOf extracts the hash from an exported record.
func hashOf(t *testing.T, line string) string {
	t.Helper()
	_, rest, ok := strings.Cut(line, `"hash":"`)
	hash, _, _ := strings.Cut(rest, `"`)
	if !ok || hash == "" {
		t.Fatalf("no hash in %s", line)
	}
	return hash
}

func TestVerifyClusterDetectsTampering(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		damage func(fx *clitest.Fixture)
		want   string
	}{
		"modified record": {func(fx *clitest.Fixture) { fx.Manager.Audit[1] = tamper(fx.Manager.Audit[1]) }, "record 2 was modified"},
		"newest missing":  {func(fx *clitest.Fixture) { fx.Manager.Audit = append(fx.Manager.Audit[:2:2], fx.Manager.Audit[3:]...) }, "last record 2 does not match"},
		"oldest missing":  {func(fx *clitest.Fixture) { fx.Manager.Audit = fx.Manager.Audit[1:] }, "the oldest record is 2, not 1"},
	} {
		fx := clitest.New(t, 1, NewCommand)
		clitest.Populate(fx)
		populateAudit(t, fx)
		fx.Manager.Change(func() { c.damage(fx) })
		out, stderr, code := fx.Run("audit", "verify")
		if code != 1 || !strings.Contains(stderr, c.want) {
			t.Errorf("%s: exit %d\n%s%s", name, code, out, stderr)
		}
	}
}

func tamper(r *operatorv1.AuditRecord) *operatorv1.AuditRecord {
	r = proto.CloneOf(r)
	r.Detail += "!"
	return r
}

func TestEvictedRecordsAreReported(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	clitest.Populate(fx)
	populateAudit(t, fx)
	fx.Manager.Change(func() {
		fx.Manager.Audit = slices.Delete(fx.Manager.Audit, 1, 2)
		fx.Manager.Audit[1].EvictedBefore = 1
	})
	const warning = "evicted 1 of the security records"
	for _, step := range []struct {
		command string
		code    int
		want    string
	}{
		{"list", 0, warning},
		{"export --no-mark", 0, warning},
		{"export --after 1", 0, "not marked as exported"},
		{"verify", 1, "incomplete"},
		{"export", 0, `"evictedBefore":"1"`},
		{"verify", 0, "partial"},
	} {
		if out, stderr, code := fx.Run(strings.Fields("audit " + step.command)...); code != step.code || !strings.Contains(out+stderr, step.want) {
			t.Errorf("%s: exit %d, want %d and %q:\n%s%s", step.command, code, step.code, step.want, out, stderr)
		}
	}
}
