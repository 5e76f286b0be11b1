package chaos

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"
)

// A Step is one fault in a schedule.
type Step struct {
	N     int    `json:"n"`
	Fault string `json:"fault"`
	// Target is "leader", "follower" or a server index. It is resolved when the step
	// starts.
	Target string `json:"target,omitempty"`
	// Variant selects a variant of the fault.
	Variant string `json:"variant,omitempty"`
	// Size is the fault's magnitude. The unit depends on the fault.
	Size float64 `json:"size,omitempty"`
	// Hold is the fault's minimum duration and Pause the delay before the next step,
	// in milliseconds.
	Hold  int64 `json:"holdMs"`
	Pause int64 `json:"pauseMs"`
}

func (s Step) hold() time.Duration { return time.Duration(s.Hold) * time.Millisecond }

// String returns a short description of the step.
func (s Step) String() string {
	parts := []string{s.Fault}
	for _, p := range []string{s.Target, s.Variant} {
		if p != "" {
			parts = append(parts, p)
		}
	}
	if s.Size != 0 {
		parts = append(parts, fmt.Sprintf("%.3g", s.Size))
	}
	return fmt.Sprintf("#%d %s for %s", s.N, strings.Join(parts, " "), s.hold())
}

// A scheduler generates steps from successive random permutations of the fault
// kinds.
type scheduler struct {
	rnd   *rand.Rand
	kinds []faultKind
	left  []faultKind
	n     int
}

func newScheduler(seed uint64, kinds []faultKind) *scheduler {
	return &scheduler{rnd: rand.New(rand.NewPCG(seed, 0)), kinds: kinds}
}

func (s *scheduler) next() Step {
	if len(s.left) == 0 {
		s.left = slices.Clone(s.kinds)
		s.rnd.Shuffle(len(s.left), func(i, j int) { s.left[i], s.left[j] = s.left[j], s.left[i] })
	}
	k := s.left[0]
	s.left = s.left[1:]
	s.n++
	step := Step{N: s.n, Fault: k.name, Hold: randBetween(s.rnd, 2000, 5000), Pause: randBetween(s.rnd, 200, 1500)}
	if len(k.targets) > 0 {
		step.Target = k.targets[s.rnd.IntN(len(k.targets))]
	}
	if len(k.variants) > 0 {
		step.Variant = k.variants[s.rnd.IntN(len(k.variants))]
	}
	if k.size != nil {
		step.Size = k.size(s.rnd)
	}
	return step
}

func randBetween(r *rand.Rand, from, to int64) int64 { return from + r.Int64N(to-from+1) }

// uniform returns a generator of values in [from, to).
func uniform(from, to float64) func(*rand.Rand) float64 {
	return func(r *rand.Rand) float64 { return from + r.Float64()*(to-from) }
}

// A replayer holds the remaining steps of a recorded schedule.
type replayer struct{ steps []Step }

// readSchedule reads the steps that an earlier run wrote.
func readSchedule(path string) (*replayer, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("read the schedule: %w", err)
	}
	defer f.Close()
	r := &replayer{}
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		var s Step
		if err := json.Unmarshal(lines.Bytes(), &s); err != nil {
			return nil, fmt.Errorf("read the schedule %s, line %d: %w", path, len(r.steps)+1, err)
		}
		r.steps = append(r.steps, s)
	}
	if err := lines.Err(); err != nil {
		return nil, fmt.Errorf("read the schedule %s: %w", path, err)
	}
	return r, nil
}
