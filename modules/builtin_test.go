package modules_test

import (
	"bytes"
	"testing"

	"trivet/internal/module/modbundle"
	"trivet/modules"
)

func TestIsBuiltin(t *testing.T) {
	load := func(name string, params map[string]modbundle.Literal) *modbundle.Bundle {
		b, err := modules.Configure(name, params)
		if err == nil {
			b, err = b.Reopen()
		}
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	for _, name := range modules.Names() {
		if !modules.IsBuiltin(load(name, nil)) {
			t.Errorf("IsBuiltin(%s) = false", name)
		}
	}
	if !modules.IsBuiltin(load("open-snoop", map[string]modbundle.Literal{"failed_only": "true", "uid": "0x10"})) {
		t.Error("a built-in module with parameters is not built in")
	}
	for change, edit := range map[string]func(*modbundle.Bundle){
		"object": func(b *modbundle.Bundle) { b.Objects = load("exec-snoop", nil).Objects },
		"guest":  func(b *modbundle.Bundle) { b.Wasm = append(bytes.Clone(b.Wasm), 0) },
		"column": func(b *modbundle.Bundle) {
			b.Source = bytes.ReplaceAll(b.Source, []byte("private: true"), []byte("private: false"))
		},
	} {
		b := load("log-patterns", nil)
		edit(b)
		if modules.IsBuiltin(b) {
			t.Errorf("a module with another %s counts as built in", change)
		}
	}
}
