package render

import (
	"strings"
	"testing"
)

func TestTableAlignsWideText(t *testing.T) {
	columns := []Column[string]{
		{Name: "TEXT", MaxWidth: 9, Value: func(s string) string { return s }},
		{Name: "END", Value: func(string) string { return "|" }},
	}
	var got strings.Builder
	if err := writeTable(&got, []string{"注文\u3000一覧", "cafe\u0301", "a\u202eb", "東京都千代田区", "abcdefghijk"}, columns, false, 0); err != nil {
		t.Fatal(err)
	}
	want := "TEXT       END\n注文 一覧  |\ncafe\u0301       |\na?b        |\n東京..区   |\nabcd..ijk  |\n"
	if got.String() != want {
		t.Errorf("table:\n%s\nwant:\n%s", &got, want)
	}
}
