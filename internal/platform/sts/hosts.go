package sts

import "strings"

// domains returns the DNS suffixes of the AWS partition that contains a region, as in the SDKs' partitions.json. The
// second one, if any, is for dual-stack endpoints.
func domains(region string) []string {
	for prefix, suffixes := range map[string][]string{
		"cn-":      {"amazonaws.com.cn", "api.amazonwebservices.com.cn"},
		"eusc-":    {"amazonaws.eu", "api.amazonwebservices.eu"},
		"us-iso-":  {"c2s.ic.gov"},
		"us-isob-": {"sc2s.sgov.gov"},
		"us-isof-": {"csp.hci.ic.gov"},
		"eu-isoe-": {"cloud.adc-e.uk"},
	} {
		if strings.HasPrefix(region, prefix) {
			return suffixes
		}
	}
	return []string{"amazonaws.com", "api.aws"}
}

// hosts returns the names of a region's STS endpoints: the standard one, the FIPS one, and then any dual-stack ones.
func hosts(region string) (all []string) {
	for _, domain := range domains(region) {
		all = append(all, "sts."+region+"."+domain, "sts-fips."+region+"."+domain)
	}
	return all
}

// defaultHost returns the host that Call.Signature covers. Call.Signatures covers the region's other hosts.
func (c Call) defaultHost() string {
	if strings.HasPrefix(c.Region, "cn-") {
		return "sts." + c.Region + ".amazonaws.com.cn"
	}
	return "sts." + c.Region + ".amazonaws.com"
}

// signedFor returns the Host header and the signature to use for an endpoint. A VPC endpoint has a name that the
// task can't know, but it also serves the name of the public endpoint that it stands for.
func (c Call) signedFor(endpoint string) (host, signature string) {
	public := hosts(c.Region)
	host = public[0]
	if strings.Contains(endpoint, "sts-fips.") {
		host = public[1]
	}
	for _, name := range public {
		if name == endpoint {
			host = name
		}
	}
	if signature, ok := c.Signatures[host]; ok {
		return host, signature
	}
	return c.defaultHost(), c.Signature
}
