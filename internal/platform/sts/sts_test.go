package sts_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/platform/sts"
)

// The signatures are those that botocore 1.45 makes of the same requests.
func TestSignAgreesWithTheSDK(t *testing.T) {
	t.Parallel()
	const challenge = "urn:meshd:join:00ff"
	role := sts.Credentials{AccessKeyID: "ASIAEXAMPLE", SecretAccessKey: "example/secret+key", Token: "example/token+=="}
	now := time.Date(2030, 2, 1, 0, 59, 59, 5, time.FixedZone("", 3600)) // in UTC, it is the day before
	for host, signature := range map[string]string{
		"sts.eu-west-1.amazonaws.com":     "0d6d48fe61dbf3a87c4ab210af175b8f3a054bcdaa25fe8e8f63b84b43c24e64",
		"sts.cn-north-1.amazonaws.com.cn": "b01c91d3e27ce76c1af9ef06ad536c2e9ebeb9bc27e76a0652aa096f872658a5",
	} {
		region := strings.Split(host, ".")[1]
		call := sts.Sign(role, region, challenge, now)
		req, err := call.Request(t.Context(), "https://sts.example.com", challenge)
		if err != nil || !call.WellFormed() {
			t.Fatal(call, err)
		}
		want := "AWS4-HMAC-SHA256 Credential=ASIAEXAMPLE/20300131/" + region + "/sts/aws4_request, " +
			"SignedHeaders=content-type;host;x-amz-date;x-amz-security-token;x-meshd-challenge, Signature=" + signature
		if got := req.Header.Get("Authorization"); got != want || req.Host != host || req.Header.Get("X-Amz-Date") != "20300131T235959Z" {
			t.Errorf("to %s: %v\nwant %s", req.Host, req.Header, want)
		}
	}
}

// The signatures are those that botocore 1.43 computes for the same requests.
func TestSignsTheConfiguredHost(t *testing.T) {
	t.Parallel()
	const (
		challenge = "urn:meshd:join:00ff"
		standard  = "0d6d48fe61dbf3a87c4ab210af175b8f3a054bcdaa25fe8e8f63b84b43c24e64"
		fips      = "c9a5b13adda86b1a5e92f31e5bb868e764802ef377176636d4b2939e516f4165"
	)
	role := sts.Credentials{AccessKeyID: "ASIAEXAMPLE", SecretAccessKey: "example/secret+key", Token: "example/token+=="}
	for _, row := range []struct{ endpoint, host, signature string }{
		{"sts-fips.us-east-1.amazonaws.com", "sts-fips.us-east-1.amazonaws.com", fips},
		{"vpce-1.sts-fips.us-east-1.vpce.amazonaws.com", "sts-fips.us-east-1.amazonaws.com", fips},
		{"vpce-1.sts.eu-west-1.vpce.amazonaws.com", "sts.eu-west-1.amazonaws.com", standard},
		{"STS.eu-west-1.api.aws:443", "sts.eu-west-1.api.aws", "a300c178bb34761db7ff647f635c57b452bb10c004c63339b484bcc98ede727d"},
		{"sts.eusc-de-east-1.amazonaws.eu", "sts.eusc-de-east-1.amazonaws.eu", "b5e95da21bbced517231aba9ceb0b283f9753f640ffb20984225aaf3cdbf3f4c"},
	} {
		call := sts.Sign(role, strings.Split(row.host, ".")[1], challenge, time.Date(2030, 1, 31, 23, 59, 59, 0, time.UTC))
		req, err := call.Request(t.Context(), "https://"+row.endpoint, challenge)
		if err != nil {
			t.Fatal(err)
		}
		if got := req.Header.Get("Authorization"); req.Host != row.host || !strings.HasSuffix(got, "="+row.signature) {
			t.Errorf("%+v: Host is %s, Authorization is %s", row, req.Host, got)
		}
	}
}
