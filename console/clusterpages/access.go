package clusterpages

import (
	"slices"
	"strings"
	"time"

	"trivet/console"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// loadPolicies lists the policies in the order of their evaluation.
func loadPolicies(r *console.Request) (any, error) {
	policies, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Policy, string, uint64, error) {
		resp, err := newAPI(r).ListPolicies(r.Context(), &operatorv1.ListPoliciesRequest{Page: p})
		return resp.GetPolicies(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	slices.SortStableFunc(policies, func(a, b *operatorv1.Policy) int { return int(a.GetOrder()) - int(b.GetOrder()) })
	return console.Paginate(r, policies, func(p *operatorv1.Policy) string {
		return strings.Join(slices.Concat([]string{p.GetName()}, p.GetIdentities(), p.GetNamespaces(), p.GetWorkloads(), listVerbs(p)), " ")
	}), err
}

// listVerbs returns the verbs that p allows. Each has a field named allow_VERB.
func listVerbs(p *operatorv1.Policy) (verbs []string) {
	m := p.ProtoReflect()
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if verb, ok := strings.CutPrefix(string(fields.Get(i).Name()), "allow_"); ok && m.Has(fields.Get(i)) {
			verbs = append(verbs, verb)
		}
	}
	return verbs
}

func loadTokens(r *console.Request) (any, error) {
	tokens, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Token, string, uint64, error) {
		resp, err := newAPI(r).ListTokens(r.Context(), &operatorv1.ListTokensRequest{Page: p})
		return resp.GetTokens(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	return console.Paginate(r, tokens, func(t *operatorv1.Token) string {
		return render.JoinFields(t.GetId(), t.GetRole(), t.GetNameGlob(), describeToken(t).Text)
	}), err
}

func describeToken(t *operatorv1.Token) badge {
	switch {
	case t.GetRevoked():
		return badge{"revoked", ""}
	case t.GetExpiresAt() != nil && !time.Now().Before(t.GetExpiresAt().AsTime()):
		return badge{"expired", ""}
	case t.GetUsesLeft() == 0:
		return badge{"used", ""}
	}
	return badge{"active", "ok"}
}
