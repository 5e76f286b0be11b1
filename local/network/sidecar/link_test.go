package sidecar

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"testing"

	"trivet/local/network/netstack"
)

func frame(kind byte, payload ...byte) []byte {
	return append(le.AppendUint32(nil, uint32(len(payload))<<8|uint32(kind)), payload...)
}

func TestLinkMatchesResponsesToRequests(t *testing.T) {
	requests, input := io.Pipe()
	output, responses := io.Pipe()
	l := newLink(input)
	go func() { _ = l.receive(output) }()
	go func() {
		defer responses.Close()
		want := slices.Concat(frame(frameDiag, 'a'), frame(frameDiag, 'b'))
		got := make([]byte, len(want))
		if _, err := io.ReadFull(requests, got); err != nil || !bytes.Equal(got, want) {
			t.Errorf("requests = %q, %v; want %q", got, err, want)
		}
		_, _ = responses.Write(slices.Concat(frame(frameDone, 9, 0, 0, 0), // the greeting
			frame(frameData, '1'), frame(framePacket), frame(frameData, '2'), frame(frameDone, 0, 0, 0, 0), frame(frameDone, 0xfe, 0xff, 0xff, 0xff)))
		_, _ = io.CopyN(io.Discard, requests, 1<<2)
	}()
	data, err := l.call(t.Context(), frameDiag, []byte("a"), []byte("b"))
	if len(data) != 2 || string(data[0]) != "12" || !errors.Is(err, netstack.Errno(2)) {
		t.Errorf("call() = %q, %v; want 12 and ENOENT", data, err)
	}
	if _, err := l.call(t.Context(), frameMkdir, nil); !errors.Is(err, errEnded) {
		t.Errorf("call() to a helper that exits = %v", err)
	}
}

func TestLinkRefusesOtherOutput(t *testing.T) {
	done := frame(frameDone, 0, 0, 0, 0)
	for name, output := range map[string][]byte{
		"text":            []byte("Emulate Docker CLI\n"),
		"unknown type":    frame(frameWrite),
		"short result":    frame(frameDone, 0),
		"unasked":         slices.Concat(done, done),
		"endless answers": bytes.Repeat(frame(frameData, make([]byte, maxPayload)...), maxResponse/maxPayload+1),
	} {
		if err := newLink(io.Discard).receive(bytes.NewReader(output)); !errors.Is(err, errProtocol) {
			t.Errorf("%s: receive() = %v", name, err)
		}
	}
}
