package binomial

import (
	"math"
	"testing"
)

func TestLogLikelihoods(t *testing.T) {
	for _, c := range []struct {
		name      string
		got, want float64
	}{
		{"no trials", MaxLogLikelihood(0, 0), 0},
		{"only hits", MaxLogLikelihood(10, 10), 0},
		{"half are hits", MaxLogLikelihood(5, 10), -10 * math.Ln2},
		{"as expected", LogLikelihoodRatio(25, 100, 0.25), 0},
		{"ten heads in a row", LogLikelihoodRatio(10, 10, 0.5), 10 * math.Ln2},
		{"ten tails in a row", LogLikelihoodRatio(0, 10, 0.5), 10 * math.Ln2},
	} {
		if math.IsNaN(c.got) || math.Abs(c.got-c.want) > 1e-9 {
			t.Errorf("%s: got %v, want %v", c.name, c.got, c.want)
		}
	}
}
