//go:build linux

package eventfile

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/modules"
	_ "trivet/test/kit/strict"
)

func TestFileIsExactOrRefused(t *testing.T) {
	b, err := modules.Bundle("log-patterns")
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	w, err := NewWriter(&file, b)
	if err != nil {
		t.Fatal(err)
	}
	calls := []Call{{Time: 1, Event: []byte("first")}, {Time: 2, Tick: true, Event: []byte{}}}
	if err := errors.Join(calls[0].Encode(w), calls[1].Encode(w), w.Close()); err != nil {
		t.Fatal(err)
	}
	isAccepted := func(data []byte) bool {
		r, err := NewReader(bytes.NewReader(data), b)
		if err != nil {
			if !strings.Contains(err.Error(), "damaged") && !strings.Contains(err.Error(), "not a file of") {
				t.Errorf("unclear error: %v", err)
			}
			return false
		}
		for _, want := range calls {
			if got, err := r.Next(); err != nil || !cmp.Equal(got, want) {
				t.Errorf("Next() = %v, %v; want %v", got, err, want)
			}
		}
		if _, err := r.Next(); !errors.Is(err, io.EOF) {
			t.Errorf("Next() at the end = %v", err)
		}
		return true
	}
	if !isAccepted(file.Bytes()) {
		t.Error("the intact file was refused")
	}
	for i := range file.Len() {
		if isAccepted(file.Bytes()[:i]) {
			t.Errorf("the first %d of %d bytes were accepted", i, file.Len())
		}
		changed := slices.Clone(file.Bytes())
		changed[i] ^= 0x10
		isAccepted(changed) // a few bytes of gzip's header have no effect
	}

	other, err := modules.Bundle("oom-kill")
	if err != nil {
		t.Fatal(err)
	}
	for want, guest := range map[string][]byte{"no WebAssembly guest": nil, "different eBPF program": b.Wasm} {
		other.Wasm = guest
		if _, err := NewReader(bytes.NewReader(file.Bytes()), other); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("with another module: got %v, want %q", err, want)
		}
	}
}

func TestCheckLayout(t *testing.T) {
	b, err := modules.Bundle("log-patterns")
	if err != nil {
		t.Fatal(err)
	}
	saved, err := findLayout(b)
	if err != nil || len(saved.Fields) == 0 {
		t.Fatalf("findLayout() = %v, %v", saved, err)
	}
	for name, tc := range map[string]struct {
		layout Layout
		want   string
	}{
		"other code":      {Layout{Fields: saved.Fields, Code: "other"}, ""},
		"no type":         {Layout{Code: saved.Code}, ""},
		"a removed field": {Layout{Fields: saved.Fields[1:]}, "time (8 bytes at offset 0) where this module has the field cgroup"},
		"an added field":  {Layout{Fields: append(slices.Clone(saved.Fields), "uid")}, "no field where this module has the field uid"},
	} {
		err := (&Header{Layout: saved}).checkLayout(tc.layout)
		if (err == nil) != (tc.want == "") || (err != nil && !strings.Contains(err.Error(), tc.want)) {
			t.Errorf("%s: got %v, want %q", name, err, tc.want)
		}
	}
}
