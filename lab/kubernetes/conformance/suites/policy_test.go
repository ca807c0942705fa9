package suites

import (
	"regexp"
	"slices"
	"testing"
	"time"

	"k8s.io/client-go/kubernetes"
	"k8s.io/kubernetes/test/e2e/framework"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/network-policy-api/apis/v1alpha2"
	"sigs.k8s.io/network-policy-api/conformance"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/config"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

// probeTimeout replaces the suite's 10 s, which a single exec can take on a busy machine.
const probeTimeout = 30 * time.Second

// TestClusterNetworkPolicy leaves the suite's pods running for the next test.
func TestClusterNetworkPolicy(t *testing.T) {
	index := slices.Index(policyTests(), *caseName)
	if index < 0 {
		t.Skip("needs -case")
	}
	cluster, err := framework.LoadConfig()
	check(t, err)
	// The API server has no Protobuf encoding for custom resources.
	cluster.ContentType = "application/json"
	objects, err := client.New(cluster, client.Options{})
	check(t, err)
	check(t, v1alpha2.Install(objects.Scheme()))
	policies := suite.New(suite.Options{
		Client:                     objects,
		ClientSet:                  kubernetes.NewForConfigOrDie(cluster),
		KubeConfig:                 *cluster,
		EnableAllSupportedFeatures: true,
		TimeoutConfig:              config.TimeoutConfig{PokeTimeout: probeTimeout},
		// Below the ephemeral ports, which the nodes' own connections may occupy.
		HostNetworkPortRangeStart: 24340,
		HostNetworkPortRangeEnd:   24347,
	})
	t.Cleanup(func() {
		switch {
		case t.Failed():
			writeResult(t, outcome{Verdict: "failed", Message: "see the log"})
		case t.Skipped():
			writeResult(t, outcome{Verdict: "skipped", Message: "see the log"})
		default:
			writeResult(t, outcome{Verdict: "passed"})
		}
	})
	// A test that was killed has left its policies.
	check(t, objects.DeleteAllOf(t.Context(), &v1alpha2.ClusterNetworkPolicy{}))
	policies.Setup(t)
	tests.ConformanceTests[index].Run(t, policies)
}

func policyTests() []string {
	var names []string
	for _, test := range tests.ConformanceTests {
		names = append(names, "[ClusterNetworkPolicy] "+test.ShortName)
	}
	return names
}

func policyImages(t *testing.T) []string {
	manifests, err := conformance.Manifests.ReadFile("base/manifests.yaml")
	check(t, err)
	var names []string
	for _, match := range regexp.MustCompile(`image: (\S+)`).FindAllSubmatch(manifests, -1) {
		names = append(names, string(match[1]))
	}
	return names
}
