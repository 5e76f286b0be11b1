package settings

import (
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"sigs.k8s.io/yaml"

	"trivet/internal/errs"
	"trivet/internal/log/loglevel"
	commandv1 "trivet/proto/trivet/command/v1"
)

// KeyLogLevel holds the cluster-wide log level. The [NodeLogLevel], [NamespaceLogLevel]
// and [AgentLogLevel] keys override it.
const KeyLogLevel = "log-level"

// NodeLogLevel returns the log level key for a node.
func NodeLogLevel(node string) string { return KeyLogLevel + "/node/" + node }

// NamespaceLogLevel returns the log level key for a namespace's agents.
func NamespaceLogLevel(namespace string) string { return KeyLogLevel + "/workload/" + namespace }

// AgentLogLevel returns the log level key for a workload's agents.
func AgentLogLevel(namespace, workload string) string {
	return NamespaceLogLevel(namespace) + "/" + workload
}

// IsLogLevel reports whether key holds a log level.
func IsLogLevel(key string) bool {
	return key == KeyLogLevel || strings.HasPrefix(key, NodeLogLevel("")) || strings.HasPrefix(key, NamespaceLogLevel(""))
}

// LogLevel is a log level override. The zero value means no override.
type LogLevel struct {
	// Level is one of loglevel.Names.
	Level string `json:"level"`
	// Until is the expiry time, or zero for none.
	Until time.Time `json:"until,omitzero"`
}

// ParseLogLevel parses the value of a log level key.
func ParseLogLevel(text []byte) (LogLevel, error) {
	var l LogLevel
	if err := yaml.UnmarshalStrict(text, &l); err != nil {
		return LogLevel{}, errs.Errorf(codes.InvalidArgument, "%s: %w", KeyLogLevel, err).
			WithHint("expected YAML with level and an optional until; use `trivet admin set log-level debug`")
	}
	name, _, err := loglevel.Parse(l.Level)
	if err != nil {
		return LogLevel{}, err
	}
	l.Level = name
	return l, nil
}

// Encode is the inverse of ParseLogLevel.
func (l LogLevel) Encode() ([]byte, error) { return yaml.Marshal(l) }

// ActiveAt reports whether l is in effect at now.
func (l LogLevel) ActiveAt(now time.Time) bool {
	return l.Level != "" && (l.Until.IsZero() || now.Before(l.Until))
}

// Remaining returns the time until l expires, or 0 if it never does.
func (l LogLevel) Remaining(now time.Time) time.Duration {
	if l.Until.IsZero() {
		return 0
	}
	return l.Until.Sub(now)
}

// Slog returns the equivalent slog level.
func (l LogLevel) Slog() slog.Level {
	_, level, _ := loglevel.Parse(l.Level) // validated by ParseLogLevel
	return level
}

// Configs provides access to the cluster configuration.
type Configs interface {
	Config(key string) (*commandv1.ConfigRow, bool)
}

// LogLevelOf returns the first active override among keys. It skips invalid values,
// which Check rejects on write.
func LogLevelOf(state Configs, now time.Time, keys ...string) LogLevel {
	for _, key := range keys {
		row, ok := state.Config(key)
		if !ok {
			continue
		}
		if l, err := ParseLogLevel(row.GetValue()); err == nil && l.ActiveAt(now) {
			return l
		}
	}
	return LogLevel{}
}
