package modbundle

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Manifest limits.
const (
	maxPrograms = 64
	maxColumns  = 64
	maxText     = 1000
	// MaxWasmPages is the largest guest memory, in 64 KiB pages.
	MaxWasmPages = 256
	// DefaultWasmPages applies if the manifest omits wasmPages.
	DefaultWasmPages = 64
	// MaxHertz is the highest sampling frequency per CPU.
	MaxHertz = 1000
)

// Manifest is the content of module.yaml. It describes a module's programs and row
// schema.
type Manifest struct {
	// Name consists of lowercase words separated by dashes.
	Name string `json:"name"`
	// Version is informational. Rollouts identify bundles by digest.
	Version     string `json:"version"`
	Description string `json:"description"`
	// Programs lists the eBPF programs. The module fails if a required one cannot be
	// attached.
	Programs []Program `json:"programs"`
	// Events names the ring buffer that the programs write to.
	Events string `json:"events"`
	// Columns lists, in order, the fields of the C struct that forms a row. Rows come
	// from the guest or, without one, directly from the programs.
	Columns []Column `json:"columns"`
	// WasmPages limits the guest's memory, in 64 KiB pages.
	WasmPages int `json:"wasmPages"`
	// WasmFunction selects the Tricorder ABI and names the guest function that
	// converts an event to text. The module must then have a single text column large
	// enough for any output.
	WasmFunction string `json:"wasmFunction"`
	// Privileged allows attach types that can change system behavior.
	Privileged bool `json:"privileged"`
	// Sample makes an overloaded node sample events at random instead of dropping
	// those that arrive while the ring buffer is full.
	Sample bool `json:"sample"`
	// Budget sets the limits above which a node detaches the module.
	Budget Budget `json:"budget"`
}

// Budget limits a module's cost per ten-second window.
type Budget struct {
	// CPU limits the combined CPU time of the eBPF programs and the worker process,
	// in percent of one CPU. If it is zero, the node applies a default limit to the
	// eBPF programs.
	CPU int `json:"cpu"`
	// Lost limits the percentage of lost events. Zero means no limit. It cannot be
	// combined with sampling.
	Lost int `json:"lost"`
}

// Program declares an eBPF program and its attach point.
type Program struct {
	// Name is the function name in the object.
	Name string `json:"name"`
	// Attach is the attach type.
	Attach Kind `json:"attach"`
	// Target depends on Attach: an event (GROUP/NAME for a tracepoint), kernel
	// function, symbol, network interface, iterator type or cgroup hook.
	Target string `json:"target"`
	// Binary is the absolute path of the file that contains a uprobe's symbol.
	Binary string `json:"binary"`
	// Hertz is the sampling frequency of a perf program on each CPU.
	Hertz int `json:"hertz"`
	// Every is the interval between runs of an iterator, in seconds.
	Every int `json:"every"`
	// Optional skips the program on kernels that lack its target or type.
	Optional bool `json:"optional"`
}

// Kind is an attach type.
type Kind string

// Attach types.
const (
	Tracepoint    Kind = "tracepoint"
	RawTracepoint Kind = "rawTracepoint"
	BTFTracepoint Kind = "btfTracepoint"
	Kprobe        Kind = "kprobe"
	Kretprobe     Kind = "kretprobe"
	Fentry        Kind = "fentry"
	Fexit         Kind = "fexit"
	Uprobe        Kind = "uprobe"
	Uretprobe     Kind = "uretprobe"
	Perf          Kind = "perf"
	Cgroup        Kind = "cgroup"
	TCXIngress    Kind = "tcxIngress"
	TCXEgress     Kind = "tcxEgress"
	XDP           Kind = "xdp"
	Iterator      Kind = "iterator"
)

// requirements lists the manifest fields that each attach type requires.
var requirements = map[Kind]struct{ target, binary, hertz, every, privileged bool }{
	Tracepoint: {target: true}, RawTracepoint: {target: true}, BTFTracepoint: {target: true},
	Kprobe: {target: true}, Kretprobe: {target: true}, Fentry: {target: true}, Fexit: {target: true},
	Uprobe: {target: true, binary: true}, Uretprobe: {target: true, binary: true},
	Perf: {hertz: true}, Iterator: {target: true, every: true},
	Cgroup:     {target: true, privileged: true},
	TCXIngress: {target: true, privileged: true}, TCXEgress: {target: true, privileged: true}, XDP: {target: true, privileged: true},
}

// PIDColumn names the column that identifies the process of a user stack.
const PIDColumn = "pid"

// Column is a field of a row.
type Column struct {
	Name string `json:"name"`
	Type Type   `json:"type"`
	// Unit is an informational unit, such as "bytes".
	Unit        string `json:"unit"`
	Description string `json:"description"`
}

// Type is a column type:
//
//   - u8 to u64, i8 to i64, f64 and bool, as in C
//   - time, a u64 of nanoseconds since boot
//   - duration, a u64 of nanoseconds
//   - ip, 16 bytes, with IPv4 mapped to ::ffff:a.b.c.d
//   - bytes[N], and text[N], which ends at the first NUL
//   - kernelStack[N] and userStack[N], up to N u64 addresses, innermost first and
//     terminated by zero; userStack requires a pid column
type Type string

// sizes holds the size of each scalar type. Except for ip, it is also the
// alignment.
var sizes = map[Type]int{
	"u8": 1, "u16": 2, "u32": 4, "u64": 8, "i8": 1, "i16": 2, "i32": 4, "i64": 8,
	"f64": 8, "bool": 1, "time": 8, "duration": 8, "ip": 16,
}

// maxLength limits N for text and bytes, and maxStack for stacks.
const maxLength, maxStack = 16 << 10, 127

// Element names of the stack types.
const (
	UserStack   = "userStack"
	KernelStack = "kernelStack"
)

// Layout returns the size and alignment of t in bytes, and whether t is valid.
func (t Type) Layout() (size, align int, ok bool) {
	if t == "ip" {
		return 16, 1, true
	}
	if size, ok := sizes[t]; ok {
		return size, size, true
	}
	elem, n, ok := t.Array()
	if elem == UserStack || elem == KernelStack {
		return 8 * n, 8, ok
	}
	return n, 1, ok
}

// Array splits a type such as text[N] into its element name and length. ok is false
// for other types.
func (t Type) Array() (elem string, n int, ok bool) {
	elem, rest, found := strings.Cut(string(t), "[")
	digits, closed := strings.CutSuffix(rest, "]")
	n, err := strconv.Atoi(digits)
	limit := map[string]int{"text": maxLength, "bytes": maxLength, UserStack: maxStack, KernelStack: maxStack}[elem]
	if !found || !closed || err != nil || n < 1 || n > limit || strconv.Itoa(n) != digits {
		return "", 0, false
	}
	return elem, n, true
}

// Offsets returns the column offsets and row size under C struct layout rules. The
// manifest must be valid.
func (m *Manifest) Offsets() (offsets []int, size int) {
	maxAlign := 1
	for _, c := range m.Columns {
		n, align, _ := c.Type.Layout()
		size = (size + align - 1) / align * align
		offsets = append(offsets, size)
		size += n
		maxAlign = max(maxAlign, align)
	}
	return offsets, (size + maxAlign - 1) / maxAlign * maxAlign
}

var (
	moduleName = regexp.MustCompile(`^[a-z][a-z0-9]*(-[a-z0-9]+)*$`)
	// identifier matches names that are valid in both C and SQL.
	identifier = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)
)

// maxName limits all names in a manifest.
const maxName = 63

// Validate returns an error that lists every problem in the manifest.
func (m *Manifest) Validate() error {
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if !moduleName.MatchString(m.Name) || len(m.Name) > maxName {
		addError("name %q: want lowercase letters and digits separated by single dashes, at most %d characters", m.Name, maxName)
	}
	if m.Version == "" || len(m.Version) > maxName || strings.ContainsFunc(m.Version, func(r rune) bool { return r <= ' ' || r > '~' }) {
		addError("version %q: want a short string without spaces, such as 1.0.0", m.Version)
	}
	if len(m.Description) > maxText {
		addError("description: longer than %d bytes", maxText)
	}
	if len(m.Programs) == 0 || len(m.Programs) > maxPrograms {
		addError("programs: want 1 to %d, got %d", maxPrograms, len(m.Programs))
	}
	seen := make(map[string]bool)
	for i, p := range m.Programs {
		if err := p.validate(m.Privileged); err != nil {
			addError("programs[%d]: %w", i, err)
		}
		if seen[p.Name] {
			addError("programs[%d]: duplicate name %s", i, p.Name)
		}
		seen[p.Name] = true
	}
	if b := m.Budget; b.CPU < 0 || b.Lost < 0 || b.Lost > 100 {
		addError("budget: cpu (%d) must not be negative and lost (%d) must be between 0 and 100", b.CPU, b.Lost)
	}
	if m.Sample && m.Budget.Lost > 0 {
		// Events skipped by sampling count as lost.
		addError("sample: cannot be combined with budget.lost")
	}
	if !isIdentifier(m.Events) {
		addError("events %q: want the name of a ring buffer map", m.Events)
	}
	if len(m.Columns) == 0 || len(m.Columns) > maxColumns {
		addError("columns: want 1 to %d, got %d", maxColumns, len(m.Columns))
	}
	clear(seen)
	for i, c := range m.Columns {
		if !isIdentifier(c.Name) {
			addError("columns[%d]: invalid name %q", i, c.Name)
		}
		if elem, _, _ := c.Type.Array(); elem == UserStack && !slices.ContainsFunc(m.Columns, func(c Column) bool { return c.Name == PIDColumn }) {
			addError("columns[%d]: a user stack requires a %s column", i, PIDColumn)
		}
		if _, _, ok := c.Type.Layout(); !ok {
			addError("columns[%d]: unknown type %q", i, c.Type)
		}
		if len(c.Unit) > maxName || len(c.Description) > maxText {
			addError("columns[%d]: unit or description is too long", i)
		}
		// SQL identifiers are case-insensitive.
		if name := strings.ToLower(c.Name); seen[name] {
			addError("columns[%d]: duplicate name %s", i, c.Name)
		} else {
			seen[name] = true
		}
	}
	if m.WasmPages < 0 || m.WasmPages > MaxWasmPages {
		addError("wasmPages: must be between 0 and %d", MaxWasmPages)
	}
	if m.WasmFunction != "" {
		if !isIdentifier(m.WasmFunction) {
			addError("wasmFunction: invalid function name %q", m.WasmFunction)
		}
		if len(m.Columns) != 1 || !strings.HasPrefix(string(m.Columns[0].Type), "text[") {
			addError("columns: wasmFunction requires exactly one text[N] column")
		}
	}
	return errors.Join(errs...)
}

func isIdentifier(s string) bool { return len(s) <= maxName && identifier.MatchString(s) }

func (p *Program) validate(privileged bool) error {
	need, ok := requirements[p.Attach]
	if !ok {
		return fmt.Errorf("attach: unknown type %q", p.Attach)
	}
	var errs []error
	check := func(name string, wanted, given, good bool) {
		switch {
		case wanted && !given:
			errs = append(errs, fmt.Errorf("%s: required for attach type %s", name, p.Attach))
		case !wanted && given:
			errs = append(errs, fmt.Errorf("%s: not allowed for attach type %s", name, p.Attach))
		case !good:
			errs = append(errs, fmt.Errorf("%s: invalid value", name))
		}
	}
	if !isIdentifier(p.Name) {
		errs = append(errs, fmt.Errorf("invalid function name %q", p.Name))
	}
	check("target", need.target, p.Target != "", isPathSafe(p.Target))
	check("binary", need.binary, p.Binary != "", isPathSafe(p.Binary) && (p.Binary == "" || strings.HasPrefix(p.Binary, "/")))
	check("hertz", need.hertz, p.Hertz != 0, p.Hertz >= 0 && p.Hertz <= MaxHertz)
	check("every", need.every, p.Every != 0, p.Every >= 0)
	if need.privileged && !privileged {
		errs = append(errs, fmt.Errorf("attach type %s can change system behavior and requires privileged: true", p.Attach))
	}
	return errors.Join(errs...)
}

// isPathSafe reports whether s is printable ASCII without spaces or "..".
func isPathSafe(s string) bool {
	return len(s) <= maxText && !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }) &&
		!strings.Contains(s, "..")
}
