package top

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"golang.org/x/term"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/retry"
)

const (
	updateInterval = 2 * time.Second
	// finalRows limits the tables that stay on the screen after the command ends.
	finalRows = 50
)

// Control sequences of ECMA-48 and xterm.
const (
	enterScreen, leaveScreen = "\x1b[?1049h", "\x1b[?1049l"
	cursorHome               = "\x1b[H"
	clearLine, clearBelow    = "\x1b[K", "\x1b[J"
)

type terminal struct{ *os.File }

// openTerminal returns nil if the output is not meant for a screen that can be redrawn.
func openTerminal(a *cli.App) *terminal {
	f, ok := a.Out.(*os.File)
	if p := a.Printer(); !ok || p.Width == 0 || p.Format.Structured() || a.Getenv("TERM") == "dumb" {
		return nil
	}
	return &terminal{f}
}

// follow updates the page until ctx is done, and then prints it for the user to copy from.
func (c *command) follow(ctx context.Context, t *terminal, p *page) error {
	fmt.Fprint(t, enterScreen)
	p, err := c.redraw(ctx, t, p)
	fmt.Fprint(t, leaveScreen)
	if ctx.Err() == nil {
		return err
	}
	if err := c.print(p, finalRows); err != nil {
		return err
	}
	return cli.ExitStatus(render.ExitCode(context.Cause(ctx)))
}

// redraw returns the last page when ctx is done or an error cannot pass.
func (c *command) redraw(ctx context.Context, t *terminal, p *page) (*page, error) {
	for {
		if err := t.draw(p, c.app.Printer().Format); err != nil {
			return p, err
		}
		if err := retry.Sleep(ctx, updateInterval); err != nil {
			return p, err
		}
		next, err := c.update(ctx)
		switch code := errs.Code(err); {
		case err == nil:
			p = next
		case ctx.Err() != nil, code == codes.PermissionDenied, code == codes.Unauthenticated:
			return p, err
		default:
			p.stale = err
		}
	}
}

func (t *terminal) draw(p *page, format render.Format) error {
	width, height, err := term.GetSize(int(t.Fd()))
	if err != nil {
		return fmt.Errorf("get the terminal's size: %w", err)
	}
	// A line that fills the last column would lose it to clearLine.
	lines := p.fit(format, max(width-1, 1), max(height-1, 1))
	_, err = fmt.Fprint(t, cursorHome+strings.Join(lines, clearLine+"\n")+clearLine+"\n"+clearBelow)
	return err
}

// fit returns the lines of the page with as many rows as a screen holds. If that is too
// small for any, the end of the page remains, which has the problems and the warnings.
func (p *page) fit(format render.Format, width, height int) []string {
	var lines []string
	for limit := height; limit > 0; limit-- {
		var text strings.Builder
		out := &render.Printer{Out: &text, Err: &text, Format: format, Width: width}
		_ = p.write(out, limit) // a Builder cannot fail
		p.writeNotes(out)
		lines = wrap(text.String(), width)
		if len(lines) <= height {
			return lines
		}
	}
	return lines[len(lines)-height:]
}

func wrap(text string, width int) (lines []string) {
	for line := range strings.SplitSeq(strings.TrimSuffix(text, "\n"), "\n") {
		for utf8.RuneCountInString(line) > width {
			runes := []rune(line)
			lines, line = append(lines, string(runes[:width])), string(runes[width:])
		}
		lines = append(lines, line)
	}
	return lines
}
