//go:build linux

package doctest

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const interrupt = "^C"

// A Block is a fenced code block with its directives.
type Block struct {
	// Position has the form FILE:LINE.
	Position string
	Steps    []Step
	// Kubernetes and Skip are the arguments of those directives.
	Kubernetes, Skip string

	terminal          string
	exit              int
	background, retry bool
}

// A Step is a command and the output shown for it. Without a command, the output is that
// of the terminal's running command.
type Step struct {
	Command string
	Output  []string
}

// Load returns all code blocks of a page. It fails the test if one can be neither run
// nor accounted for.
func Load(t testing.TB, path string) []Block {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	blocks, err := parsePage(path, string(text))
	if err != nil {
		t.Fatal(err)
	}
	return blocks
}

func parsePage(name, text string) ([]Block, error) {
	var blocks []Block
	lines := strings.Split("\n"+text, "\n") // indexed by line number
	for i := 1; i < len(lines); i++ {
		if !strings.Contains(lines[i], "```") {
			continue
		}
		b := Block{Position: fmt.Sprintf("%s:%d", name, i)}
		language, unindented := strings.CutPrefix(lines[i], "```")
		length := slices.Index(lines[i+1:], "```")
		if !unindented || length < 0 {
			return nil, fmt.Errorf("%s: the block is indented or not closed", b.Position)
		}
		if err := b.parse(lines[i-1], language, lines[i+1:][:length]); err != nil {
			return nil, fmt.Errorf("%s: %w", b.Position, err)
		}
		blocks = append(blocks, b)
		i += length + 1
	}
	return blocks, nil
}

var directives = regexp.MustCompile(`^<!-- test: (.*) -->$`)

func (b *Block) parse(comment, language string, body []string) error {
	if m := directives.FindStringSubmatch(comment); m != nil {
		for directive := range strings.SplitSeq(m[1], "; ") {
			if err := b.applyDirective(directive, body); err != nil {
				return err
			}
		}
	}
	switch {
	case b.Skip != "" || b.Steps != nil:
		return nil
	case language != "console":
		return errors.New(`the block needs the language "console", or the directive "file PATH" or "skip REASON"`)
	}
	for _, line := range body {
		if command, ok := strings.CutPrefix(line, "$ "); ok || line == interrupt {
			b.Steps = append(b.Steps, Step{Command: command})
			continue
		}
		if b.Steps == nil {
			b.Steps = []Step{{}}
		}
		last := &b.Steps[len(b.Steps)-1]
		last.Output = append(last.Output, line)
	}
	return nil
}

func (b *Block) applyDirective(directive string, body []string) (err error) {
	switch name, arg, _ := strings.Cut(directive, " "); name {
	case "terminal":
		b.terminal = arg
	case "background":
		b.background = true
	case "exit":
		b.exit, err = strconv.Atoi(arg)
	case "retry":
		b.retry = true
	case "file":
		b.Steps = []Step{{Command: fmt.Sprintf("cat >%s <<'END_OF_FILE'\n%s\nEND_OF_FILE", arg, strings.Join(body, "\n"))}}
	case "kubernetes":
		b.Kubernetes = arg
	case "skip":
		b.Skip = arg
	default:
		err = fmt.Errorf("unknown directive %q", name)
	}
	return err
}

// variable matches the parts of a line that differ between runs.
var variable = regexp.MustCompile(strings.Join([]string{
	`\b(\d{4}-\d\d-\d\d[T ])?\d\d:\d\d:\d\d(\.\d+)?Z?`,
	`\b(\d+(\.\d+)? ?(ns|µs|ms|s|m|h))+\b`,
	`\b[0-9a-f]{12,}\b`,
	`\bserver-\d\b`,
}, "|"))

func normalize(line string) string {
	return variable.ReplaceAllString(strings.Join(strings.Fields(line), " "), "\x00")
}

// matchOutput checks that output has the wanted lines in order.
func matchOutput(output string, want []string) error {
	lines := strings.Split(output, "\n")
	for _, line := range want {
		text := normalize(line)
		if text == "" || text == "..." {
			continue
		}
		pattern := regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(text), `\.\.\.`, ".*") + "$")
		i := slices.IndexFunc(lines, func(got string) bool { return pattern.MatchString(normalize(got)) })
		if i < 0 {
			return fmt.Errorf("the line %q is missing or out of order", line)
		}
		lines = lines[i+1:]
	}
	return nil
}
