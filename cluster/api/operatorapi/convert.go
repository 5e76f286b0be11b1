//go:build linux

package operatorapi

import (
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ToLimits converts stored limits to their API form.
func ToLimits(l *commandv1.Limits) *operatorv1.Limits {
	return &operatorv1.Limits{
		SessionsPerIdentity:    l.GetSessionsPerIdentity(),
		InterceptsPerIdentity:  l.GetInterceptsPerIdentity(),
		InterceptsPerNamespace: l.GetInterceptsPerNamespace(),
		ConfigKeys:             l.GetConfigKeys(),
		ConfigBytes:            l.GetConfigBytes(),
		Tokens:                 l.GetTokens(),
		Policies:               l.GetPolicies(),
		WorkloadsPerNode:       l.GetWorkloadsPerNode(),
		Nodes:                  l.GetNodes(),
		AgentsPerNode:          l.GetAgentsPerNode(),
	}
}

// fromLimits is the inverse of ToLimits. It preserves nil, which as a
// precondition differs from empty limits.
func fromLimits(l *operatorv1.Limits) *commandv1.Limits {
	if l == nil {
		return nil
	}
	return &commandv1.Limits{
		SessionsPerIdentity:    l.GetSessionsPerIdentity(),
		InterceptsPerIdentity:  l.GetInterceptsPerIdentity(),
		InterceptsPerNamespace: l.GetInterceptsPerNamespace(),
		ConfigKeys:             l.GetConfigKeys(),
		ConfigBytes:            l.GetConfigBytes(),
		Tokens:                 l.GetTokens(),
		Policies:               l.GetPolicies(),
		WorkloadsPerNode:       l.GetWorkloadsPerNode(),
		Nodes:                  l.GetNodes(),
		AgentsPerNode:          l.GetAgentsPerNode(),
	}
}

func toPolicy(row *commandv1.PolicyRow) *operatorv1.Policy {
	return &operatorv1.Policy{
		Name:                row.GetName(),
		Order:               row.GetOrder(),
		Identities:          row.GetIdentities(),
		Namespaces:          row.GetNamespaces(),
		Workloads:           row.GetWorkloads(),
		AllowSteal:          row.GetAllowSteal(),
		AllowCopy:           row.GetAllowCopy(),
		AllowReplace:        row.GetAllowReplace(),
		AllowConnect:        row.GetAllowConnect(),
		AllowEnv:            row.GetAllowEnv(),
		AllowFiles:          row.GetAllowFiles(),
		AllowObserve:        row.GetAllowObserve(),
		RequireFilter:       row.GetRequireFilter(),
		MaxDuration:         row.GetMaxDuration(),
		WithheldEnvironment: row.GetWithheldEnvironment(),
		ModifyRevision:      row.GetModifyRevision(),
		ChangedAt:           toTimestamp(row.GetChangedAt()),
	}
}

// fromPolicy converts p to its stored form, ignoring output-only fields.
func fromPolicy(p *operatorv1.Policy) *commandv1.PolicyRow {
	return &commandv1.PolicyRow{
		Name:                p.GetName(),
		Order:               p.GetOrder(),
		Identities:          p.GetIdentities(),
		Namespaces:          p.GetNamespaces(),
		Workloads:           p.GetWorkloads(),
		AllowSteal:          p.GetAllowSteal(),
		AllowCopy:           p.GetAllowCopy(),
		AllowReplace:        p.GetAllowReplace(),
		AllowConnect:        p.GetAllowConnect(),
		AllowEnv:            p.GetAllowEnv(),
		AllowFiles:          p.GetAllowFiles(),
		AllowObserve:        p.GetAllowObserve(),
		RequireFilter:       p.GetRequireFilter(),
		MaxDuration:         p.GetMaxDuration(),
		WithheldEnvironment: p.GetWithheldEnvironment(),
	}
}
