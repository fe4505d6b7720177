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
