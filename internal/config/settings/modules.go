package settings

import (
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
)

const (
	// KeyQuestionLimit holds the time limit of a question. Zero forbids questions.
	KeyQuestionLimit = "modules/question-limit"
	// DefaultQuestionLimit outlasts a search for a cause, but not a forgotten terminal.
	DefaultQuestionLimit = time.Hour
	// maxQuestionLimit leaves longer runs to deployments, whose rows are stored.
	maxQuestionLimit = 24 * time.Hour
)

// ParseQuestionLimit parses the value of KeyQuestionLimit.
func ParseQuestionLimit(value []byte) (time.Duration, error) {
	d, err := config.ParseDuration(string(value))
	if err != nil || d < 0 || d > maxQuestionLimit {
		return 0, errs.Errorf(codes.InvalidArgument, "%s: invalid duration %.40q", KeyQuestionLimit, value).
			WithHint("use a value of up to 24h, or 0 so that only deployed modules run")
	}
	return d, nil
}
