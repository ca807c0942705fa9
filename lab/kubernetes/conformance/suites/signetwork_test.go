package suites

import (
	"flag"
	"regexp"
	"strings"
	"testing"

	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/ginkgo/v2/types"
	"k8s.io/kubernetes/test/e2e"
	_ "k8s.io/kubernetes/test/e2e/framework/debug/init" // Logs the events and pods of a test that fails.
	_ "k8s.io/kubernetes/test/e2e/network"
	"k8s.io/kubernetes/test/utils/image"
)

func TestSigNetwork(t *testing.T) {
	if *caseName == "" {
		t.Skip("needs -case")
	}
	check(t, flag.Set("ginkgo.focus", regexp.QuoteMeta(*caseName)+"$"))
	ginkgo.ReportAfterEach(func(report ginkgo.SpecReport) {
		if report.FullText() != *caseName {
			return
		}
		verdict := "failed"
		if report.State.Is(types.SpecStatePassed | types.SpecStateSkipped) {
			verdict = report.State.String()
		}
		writeResult(t, outcome{Verdict: verdict, Message: report.Failure.Message})
	})
	e2e.RunE2ETests(t)
}

func sigNetworkTests() []string {
	var names []string
	for _, report := range ginkgo.PreviewSpecs("catalog").SpecReports {
		if strings.HasPrefix(report.FullText(), "[sig-network]") {
			names = append(names, report.FullText())
		}
	}
	return names
}

func sigNetworkImages() []string {
	var names []string
	for _, id := range []image.ImageID{
		image.Agnhost, image.BusyBox, image.DistrolessIptables, image.JessieDnsutils,
		image.Nginx, image.Pause, image.RegressionIssue74839,
	} {
		names = append(names, image.GetE2EImage(id))
	}
	return names
}
