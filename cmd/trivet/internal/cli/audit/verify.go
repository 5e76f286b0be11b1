package audit

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/auditchain"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/textfile"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// maxAuditLine limits a line of an export. Valid records are a few KiB at most.
const maxAuditLine = 1 << 20

// chainView summarizes the verified records of one class.
type chainView struct {
	Class   string `json:"class"`
	Records int    `json:"records"`
	First   uint64 `json:"first"`
	Last    uint64 `json:"last"`
	// Oldest is the oldest record that the cluster retained at export time. It may
	// differ from First.
	Oldest uint64 `json:"oldest"`
	// Evicted counts the selected records that the cluster no longer had.
	Evicted uint64 `json:"evicted"`
	// Lost is set if some of those had not been exported.
	Lost bool `json:"lost"`

	lastEvicted uint64 // the newest evicted record since the previous head
	omitted     uint64 // records before First that the cluster did not declare as evicted
	anchored    bool   // a head has accounted for omitted
}

func (v *chainView) state() string {
	switch {
	case v.Lost:
		return "incomplete"
	case v.Evicted > 0:
		return "partial"
	}
	return "intact"
}

// A verifier checks records incrementally, keeping only the last of each class.
type verifier struct {
	views []*chainView
	last  map[operatorv1.AuditClass]*operatorv1.AuditRecord
	// open marks the classes that have records after their last head.
	open map[operatorv1.AuditClass]bool
}

func newVerifier() *verifier {
	return &verifier{last: map[operatorv1.AuditClass]*operatorv1.AuditRecord{}, open: map[operatorv1.AuditClass]bool{}}
}

func (c *verifier) view(class operatorv1.AuditClass) *chainView {
	name := auditClass(class)
	for _, v := range c.views {
		if v.Class == name {
			return v
		}
	}
	v := &chainView{Class: name}
	c.views = append(c.views, v)
	return v
}

func (c *verifier) checkRecord(r *operatorv1.AuditRecord) error {
	pair := []*operatorv1.AuditRecord{r}
	evicted := r.GetEvictedBefore()
	// Only a gap that the cluster declared excuses a missing link.
	if before := c.last[r.GetClass()]; before != nil && (evicted == 0 || evicted >= r.GetNumber() || r.GetNumber()-evicted != before.GetNumber()+1) {
		pair, evicted = []*operatorv1.AuditRecord{before, r}, 0
	}
	if err := auditchain.Verify(pair, nil); err != nil {
		return fmt.Errorf("class %s: %w", auditClass(r.GetClass()), err)
	}
	c.last[r.GetClass()], c.open[r.GetClass()] = r, true
	v := c.view(r.GetClass())
	v.Records++
	if v.Records == 1 {
		v.First, v.omitted = r.GetNumber(), r.GetNumber()-1-evicted
	}
	v.Last = r.GetNumber()
	if evicted > 0 {
		v.Evicted, v.lastEvicted = v.Evicted+evicted, r.GetNumber()-1
	}
	return nil
}

// checkHead verifies that the records seen so far end at h.
func (c *verifier) checkHead(h *operatorv1.AuditHead) error {
	c.open[h.GetClass()] = false
	v := c.view(h.GetClass())
	v.Oldest, v.Lost, v.lastEvicted = h.GetOldest(), v.Lost || v.lastEvicted > h.GetExported(), 0
	last := c.last[h.GetClass()]
	if last == nil {
		return nil // --after excluded every record
	}
	if err := auditchain.Verify([]*operatorv1.AuditRecord{last}, h); err != nil {
		return fmt.Errorf("class %s: %w", auditClass(h.GetClass()), err)
	}
	return nil
}

// checkStart verifies that no more than skipped records are missing before the first one.
func (c *verifier) checkStart(h *operatorv1.AuditHead, skipped uint64) error {
	v := c.view(h.GetClass())
	if v.Records == 0 {
		v.omitted = h.GetNumber()
	}
	if !v.anchored && v.omitted > skipped {
		return fmt.Errorf("class %s: records %d to %d are missing", v.Class, skipped+1, v.omitted)
	}
	v.anchored = v.Records > 0
	return nil
}

// finish returns an error if any class ends without a head.
func (c *verifier) finish() error {
	for class, open := range c.open {
		if open {
			return fmt.Errorf("class %s: log ends at record %d without a chain head",
				auditClass(class), c.last[class].GetNumber())
		}
	}
	return nil
}

func verifyError(where string, err error) error {
	return errs.Errorf(codes.DataLoss, "audit log verification failed%s: %w", where, err).
		WithHint("compare with an earlier export, and run 'trivet audit verify' against the cluster")
}

func newVerifyCmd(a *cli.App) *cobra.Command {
	var f auditFlags
	cmd := &cobra.Command{
		Use:   "verify [FILE]",
		Short: "Verify the integrity of the audit log",
		Long: `Verify the integrity of the audit log.

Checks the hash chains and exits with code 1 if a record was modified or
removed. FILE holds the output of one or more consecutive runs of "trivet audit
export"; use - for standard input. Without FILE, the cluster's log is verified.

A chain is "partial" if the cluster has evicted records after their export, and
"incomplete" if it did so before. An incomplete security or action chain also
causes exit code 1.

Anyone who can rewrite the whole file can forge a valid chain, so protect
exports against writes.`,
		Example: `  trivet audit verify
  trivet audit verify audit.jsonl`,
		Args: cobra.MaximumNArgs(1),
	}
	f.register(cmd)
	live := a.WithAPI(func(q cli.Request) error { return verifyCluster(a, q, &f) })
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return live(cmd, args)
		}
		if cmd.Flags().Changed("class") || cmd.Flags().Changed("after") {
			return render.Usagef("--class and --after cannot be used with a file").
				WithHint("omit the flags, or omit %q to verify the cluster's log", args[0])
		}
		if args[0] == "-" {
			return verifyExport(a, a.In, "standard input")
		}
		file, err := os.Open(args[0])
		if errors.Is(err, os.ErrNotExist) {
			return errs.Errorf(codes.NotFound, "read audit export: %w", err).WithHint("create one with 'trivet audit export > FILE'")
		}
		if err != nil {
			return fmt.Errorf("read audit export: %w", err)
		}
		defer file.Close()
		return verifyExport(a, file, args[0])
	}
	return cmd
}

func verifyCluster(a *cli.App, q cli.Request, f *auditFlags) error {
	c := newVerifier()
	err := f.streamRecords(q, false, func(r *operatorv1.ListAuditResponse) error {
		for _, rec := range r.GetRecords() {
			if err := c.checkRecord(rec); err != nil {
				return verifyError("", err)
			}
		}
		for _, h := range r.GetHeads() {
			if err := c.checkHead(h); err != nil {
				return verifyError("", err)
			}
			if v := c.view(h.GetClass()); f.after == 0 && v.First != h.GetOldest() {
				return verifyError("", fmt.Errorf("class %s: the oldest record is %d, not %d", v.Class, v.First, h.GetOldest()))
			}
		}
		return nil
	})
	if err == nil {
		if err = c.finish(); err != nil {
			err = verifyError("", err)
		}
	}
	if err != nil {
		return err
	}
	return reportChains(a, c)
}

func verifyExport(a *cli.App, in io.Reader, name string) error {
	c := newVerifier()
	lines := bufio.NewScanner(textfile.NewReader(in))
	lines.Buffer(nil, maxAuditLine)
	n := 0
	for lines.Scan() {
		n++
		where := fmt.Sprintf(" (line %d of %s)", n, name)
		line, err := parseAuditLine(lines.Bytes())
		if err != nil {
			return errs.Errorf(codes.InvalidArgument, "read line %d of %s: %w", n, name, err).
				WithHint("specify a file created by 'trivet audit export'")
		}
		if line.head != nil {
			err = cmp.Or(c.checkHead(line.head), c.checkStart(line.head, line.skipped))
		} else {
			err = c.checkRecord(line.record)
		}
		if err != nil {
			return verifyError(where, err)
		}
	}
	if err := lines.Err(); err != nil {
		return fmt.Errorf("read line %d of %s: %w", n+1, name, err)
	}
	if n == 0 {
		return errs.Errorf(codes.InvalidArgument, "%s is empty", name).WithHint("specify a file created by 'trivet audit export'")
	}
	if err := c.finish(); err != nil {
		return verifyError(" (at the end of "+name+")", err)
	}
	return reportChains(a, c)
}

// An auditLine is one line of an export: either a record, or a head and the number of
// records that the export skipped.
type auditLine struct {
	record  *operatorv1.AuditRecord
	head    *operatorv1.AuditHead
	skipped uint64
}

func parseAuditLine(text []byte) (auditLine, error) {
	var envelope struct {
		Head    json.RawMessage `json:"head"`
		Skipped uint64          `json:"skipped"`
	}
	if err := json.Unmarshal(text, &envelope); err != nil {
		return auditLine{}, err
	}
	if envelope.Head != nil {
		head := new(operatorv1.AuditHead)
		return auditLine{head: head, skipped: envelope.Skipped}, protojson.Unmarshal(envelope.Head, head)
	}
	record := new(operatorv1.AuditRecord)
	return auditLine{record: record}, protojson.Unmarshal(text, record)
}

// reportChains prints the result and fails if records that matter are in no export.
func reportChains(a *cli.App, c *verifier) error {
	if err := printChains(a, c); err != nil {
		return err
	}
	for _, v := range c.views {
		if v.Lost && v.Class != auditClass(operatorv1.AuditClass_AUDIT_CLASS_LIFECYCLE) {
			return errs.Errorf(codes.DataLoss, "the cluster evicted %s records before their export", v.Class).
				WithHint("save the remaining records with 'trivet audit export > FILE', and export more often")
		}
	}
	return nil
}

func printChains(a *cli.App, c *verifier) error {
	number := func(get func(*chainView) uint64) func(*chainView) string {
		return func(v *chainView) string { return strconv.FormatUint(get(v), 10) }
	}
	return render.List(a.Printer(), c.views, 0, "chains", []render.Column[*chainView]{
		{Name: "CLASS", Value: func(v *chainView) string { return v.Class }},
		{Name: "RECORDS", Value: func(v *chainView) string { return strconv.Itoa(v.Records) }},
		{Name: "FIRST", Value: number(func(v *chainView) uint64 { return v.First })},
		{Name: "LAST", Value: number(func(v *chainView) uint64 { return v.Last })},
		{Name: "OLDEST RETAINED", Value: number(func(v *chainView) uint64 { return v.Oldest })},
		{Name: "EVICTED", Value: number(func(v *chainView) uint64 { return v.Evicted })},
		{Name: "CHAIN", Value: (*chainView).state},
	})
}
