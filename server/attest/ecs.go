package attest

import (
	"context"
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/sts"
)

var (
	regionName = regexp.MustCompile(`^[a-z]+(-[a-z]+)+-[0-9]+$`)
	// taskRole matches a task's STS identity. ECS names the role session after the task.
	taskRole = regexp.MustCompile(`^arn:aws[a-z-]*:sts::([0-9]{12}):assumed-role/([\w+=,.@-]+)/([0-9a-f]{32}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})$`)
)

// Region is an ecs entry in server.hcl: an AWS region whose tasks may join.
type Region struct {
	Region string `json:"region"`
	// STSAddress is the URL of the region's Security Token Service.
	STSAddress string `json:"sts_address"`
	// ForgetAfter is how long a task's node is kept after its agent goes silent.
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
}

// Regions lists the AWS regions configured on a server.
type Regions []Region

// Validate adds any configuration errors to p. It does no I/O.
func (all Regions) Validate(p *catalog.Problems) {
	for i, r := range all {
		at := fmt.Sprintf("ecs[%d].", i)
		if !regionName.MatchString(r.Region) {
			p.Add(at+"region", "%q: must be an AWS region, such as eu-west-1", r.Region)
		} else if _, twice := all[:i].Named(r.Region); twice {
			p.Add(at+"region", "duplicate region %q: remove one of the entries", r.Region)
		}
		if !trustedURL(r.STSAddress) {
			p.Add(at+"sts_address", "%q: must be the https:// URL of a regional, FIPS or VPC endpoint, such as https://sts.REGION.amazonaws.com", r.STSAddress)
		}
		if r.ForgetAfter < 0 {
			p.Add(at+"forget_after", "%s is negative", r.ForgetAfter)
		}
	}
}

// Named returns the entry of a region.
func (all Regions) Named(region string) (Region, bool) {
	if i := slices.IndexFunc(all, func(r Region) bool { return r.Region == region }); i >= 0 {
		return all[i], true
	}
	return Region{}, false
}

// ECS asks STS who signed document, a JSON-encoded sts.Call.
func (c *Checker) ECS(ctx context.Context, rule catalog.ECSProof, regions Regions, document string, challenge ca.Challenge) (Verified, error) {
	var call sts.Call
	if len(document) > MaxDocument || json.Unmarshal([]byte(document), &call) != nil || !call.WellFormed() {
		return Verified{}, errors.New("the proof is not a signed STS request")
	}
	region, ok := regions.Named(call.Region)
	if !ok {
		return Verified{}, fmt.Errorf("%w: this server's configuration has no ecs entry for region %.32q", ErrIssuerUnavailable, call.Region)
	}
	if c.now().Sub(call.Time).Abs() > fresh {
		return Verified{}, fmt.Errorf("the proof was created at %s and is valid for only %s: synchronize the clocks", stamp(call.Time), fresh)
	}
	caller, err := region.caller(ctx, call, challenge)
	if err != nil {
		return Verified{}, err
	}
	parts := taskRole.FindStringSubmatch(caller)
	if parts == nil {
		return Verified{}, fmt.Errorf("the caller is %q, which is not a task role", caller)
	}
	account, role, task := parts[1], parts[2], parts[3]
	if !slices.Contains(rule.Accounts, account) {
		return Verified{}, fmt.Errorf("the task's account_id is %q, which the rule does not allow", account)
	}
	return Verified{
		Claims: catalog.Claims{"account_id": {account}, "role": {role}, "task_id": {task}},
		ID:     "task " + account + "/" + role + "/" + task, Machine: true, Issued: call.Time, Expires: call.Time.Add(fresh),
		Namespace: region.Region, Allocation: task,
	}, nil
}

// caller returns the signer's ARN. It doesn't follow redirects.
func (r Region) caller(ctx context.Context, call sts.Call, challenge ca.Challenge) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	req, err := call.Request(ctx, r.STSAddress, challenge.Audience())
	if err != nil {
		return "", err
	}
	resp, err := (&http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return "", fmt.Errorf("%w: STS in %s: %w", ErrIssuerUnavailable, r.Region, err)
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	var answer struct {
		ARN  string `xml:"GetCallerIdentityResult>Arn"`
		Code string `xml:"Error>Code"`
	}
	err = xml.NewDecoder(io.LimitReader(resp.Body, MaxDocument)).Decode(&answer)
	switch {
	case err == nil && resp.StatusCode == http.StatusOK && answer.ARN != "":
		return answer.ARN, nil
	case resp.StatusCode/100 == 4 && answer.Code != "" && !strings.Contains(answer.Code, "Throttl"):
		return "", fmt.Errorf("STS rejected the signature: %.64q; check that join.roots is this mesh's fingerprint", answer.Code) // STS's message repeats the request
	default:
		return "", fmt.Errorf("%w: STS in %s: HTTP status %s with no identity in the response", ErrIssuerUnavailable, r.Region, resp.Status)
	}
}
