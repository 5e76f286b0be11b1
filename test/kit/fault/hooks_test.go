package fault

import (
	"testing"

	"trivet/test/kit/overlay"
)

func TestHooksFit(t *testing.T) {
	if _, err := overlay.Apply(t.Context(), Hooks); err != nil {
		t.Error(err)
	}
}

func TestVersionPatchesApply(t *testing.T) {
	for _, patches := range [][]overlay.Patch{OlderBuild, NewerBuild} {
		if _, err := overlay.Apply(t.Context(), patches); err != nil {
			t.Error(err)
		}
	}
}
