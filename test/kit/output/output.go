// Package output collects the output of commands under test.
package output

import (
	"bytes"
	"sync"
	"time"
)

// Buffer is a buffer that is safe for concurrent use.
type Buffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

// Write implements io.Writer.
func (b *Buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

// String returns all that was written.
func (b *Buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// Lines is a writer whose output is read line by line.
type Lines struct {
	mu    sync.Mutex
	part  []byte
	lines chan string
}

// NewLines returns an empty Lines.
func NewLines() *Lines { return &Lines{lines: make(chan string, 4096)} }

// Write implements io.Writer.
func (l *Lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.part = append(l.part, b...)
	for {
		i := bytes.IndexByte(l.part, '\n')
		if i < 0 {
			return len(b), nil
		}
		l.lines <- string(l.part[:i])
		l.part = l.part[i+1:]
	}
}

// Next returns the next line, or false if none arrives within timeout.
func (l *Lines) Next(timeout time.Duration) (string, bool) {
	select {
	case line := <-l.lines:
		return line, true
	case <-time.After(timeout):
		return "", false
	}
}
