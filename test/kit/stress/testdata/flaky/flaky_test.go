package flaky

import (
	"runtime"
	"testing"
)

func TestPasses(*testing.T) {}

func TestAlways(t *testing.T) { t.Run("subtest", func(t *testing.T) { t.Error("planted") }) }

func TestAloneOnOneCPU(t *testing.T) {
	if runtime.GOMAXPROCS(0) == 1 {
		t.Error("planted")
	}
}
