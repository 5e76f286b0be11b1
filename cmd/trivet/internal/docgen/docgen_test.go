//go:build linux

package main

import (
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestEscapes(t *testing.T) {
	var p page
	p.table([][]string{{escape("<id>|*\nand `<a_b*>`")}}, "Text")
	if want := "| \\<id>\\|\\* and `<a_b*>` |\n"; !strings.HasSuffix(p.String(), want) {
		t.Errorf("table = %q, want suffix %q", p.String(), want)
	}
	if got, want := escapeRoff("./a -b\n'c\\"), `\&./a \-b`+"\n"+`\(aqc\e`; got != want {
		t.Errorf("escapeRoff() = %q, want %q", got, want)
	}
}

func TestUndescribedKeysFail(t *testing.T) {
	_, err := valuesTable([]byte("a:\n  # Described.\n  b: 1\n  c: 2\n"))
	if want := "`a.c` needs a comment in values.yaml"; err == nil || err.Error() != want {
		t.Errorf("valuesTable() = %v, want %s", err, want)
	}
	type file struct {
		A []struct {
			B int `json:"b"`
		} `json:"a" doc:"Described."`
	}
	_, err = schemaTable(reflectSchema[file]())
	if want := "`a[].b` needs a doc tag"; err == nil || err.Error() != want {
		t.Errorf("schemaTable() = %v, want %s", err, want)
	}
}
