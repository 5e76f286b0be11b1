//go:build linux

package rowapi

import (
	"strings"
	"testing"

	"trivet/internal/rows/rowproto"
	"trivet/node/module/question"
	rowv1 "trivet/proto/trivet/row/v1"
)

func TestOnlyDeploymentsPointToTheirStatus(t *testing.T) {
	for _, q := range []*question.Question{nil, new(question.Question)} {
		c := &call{observer: new(observer), question: q}
		state := c.redact(&rowv1.ModuleState{Warnings: []string{"secret", rowproto.PeerWarning + "secret"}})
		for _, text := range state.GetWarnings() {
			if strings.Contains(text, "secret") || strings.Contains(text, "module status") != (q == nil) {
				t.Errorf("with a question %t: warning = %q", q != nil, text)
			}
		}
	}
}
