//go:build linux

package relay

import (
	"io"
	"testing"
)

// BenchmarkThroughput measures one direction of one stream.
func BenchmarkThroughput(b *testing.B) {
	fx := newFixture(b, "s1")
	client, node := fx.openStream("n1")
	buf := make([]byte, 64<<10)
	b.SetBytes(int64(len(buf)))
	done := make(chan error, 1)
	go func() {
		in := make([]byte, 256<<10)
		for {
			if _, err := node.Read(in); err != nil {
				done <- err
				return
			}
		}
	}()
	for b.Loop() {
		if _, err := client.Write(buf); err != nil {
			b.Fatal(err)
		}
	}
	_ = client.CloseWrite()
	if err := <-done; err != io.EOF {
		b.Error(err)
	}
}

// BenchmarkRoundTrip measures the round trip of a 64-byte message.
func BenchmarkRoundTrip(b *testing.B) {
	fx := newFixture(b, "s1")
	client, node := fx.openStream("n1")
	buf := make([]byte, 64)
	go func() { _, _ = io.Copy(node, node) }()
	for b.Loop() {
		if _, err := client.Write(buf); err != nil {
			b.Fatal(err)
		}
		if _, err := io.ReadFull(client, buf); err != nil {
			b.Fatal(err)
		}
	}
}
