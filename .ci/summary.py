"""Ends `.ci/run`: lists the times, and what failed or did not run. Only the skips that skips.toml allows may pass.

It uses only the standard library, so that it also reports a failed installation.
"""

import re
import sys
import tomllib
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

_CLOSING_LINE = re.compile(r"^=+ .*(?:passed|failed|skipped|deselected|error|no tests ran).* in [\d.]+s.*", re.M)
_FAILED_TARGET = re.compile(r"^make\[\d+\]: \*\*\* \[Makefile:\d+: (\S+)\]", re.M)
_SLOWEST = 30


@dataclass
class Summary:
    """Collects the results of all parts.

    Attributes:
        times: Wall time of each part, as text.
        seconds: Wall time of each test, with its fixtures.
        known_faults: The tests that have failed as expected, with their reasons.
        skipped: The tests that did not run, by the reason.
    """

    times: list[str] = field(default_factory=list)
    seconds: Counter[str] = field(default_factory=Counter)
    closing_lines: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    known_faults: list[str] = field(default_factory=list)
    skipped: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def add_part(self, log: Path) -> None:
        """Read the output and the exit status of one `make`."""
        output = log.read_text("utf-8", errors="replace")
        self.closing_lines += _CLOSING_LINE.findall(output)
        if not log.with_suffix(".status").exists():
            self.failed.append(f"make {log.stem} (killed)")
            return
        status, seconds = map(int, log.with_suffix(".status").read_text().split())
        self.times.append(f"{seconds // 60:3}:{seconds % 60:02}  make {log.stem}")
        if status:
            targets = ", ".join(_FAILED_TARGET.findall(output))
            self.failed.append(f"make {log.stem} ({targets or f'exit status {status}'})")

    def add_tests(self, junit: Path) -> None:
        """Read the JUnit file of one pytest."""
        for case in ElementTree.parse(junit).iter("testcase"):
            name = "::".join(filter(None, (case.get("classname"), case.get("name"))))
            self.seconds[name] += float(case.get("time", 0))
            if case.find("failure") is not None or case.find("error") is not None:
                self.failed.append(name)
            for skip in case.iter("skipped"):
                if skip.get("type") == "pytest.xfail":
                    self.known_faults.append(f"{name}: {skip.get('message')}")
                    continue
                # The reason for skipping a whole module is only in the text.
                reason = skip.get("message") if case.get("classname") else skip.text
                self.skipped[reason or "no reason is given"].append(name)

    def show_times(self) -> None:
        """Print the slowest tests, and the time of each part."""
        print(f"\nThe {_SLOWEST} slowest tests, in seconds:")
        for name, seconds in self.seconds.most_common(_SLOWEST):
            print(f"{seconds:6.1f}  {name}")
        print("\nThe parts:", *self.times, sep="\n")

    def show(self, allowed: list[str]) -> bool:
        """Print the list, then pytest's closing lines with the failures last. Return whether CI has passed."""
        unlisted = [reason for reason in self.skipped if not any(text in reason for text in allowed)]
        print("\nWhat did not run, and what failed:")
        for reason in sorted(self.skipped, key=lambda reason: reason in unlisted):
            verdict = "FAILED, a skip that .ci/skips.toml does not allow" if reason in unlisted else "not run"
            print(f"  {verdict}: {reason}")
            for name in dict.fromkeys(name.partition("[")[0] for name in self.skipped[reason]):
                print(f"      {name}")
        for line in self.known_faults:
            print(f"  expected failure: {line}")
        for name in self.failed:
            print(f"  FAILED: {name}")
        print()
        for line in sorted(
            self.closing_lines, key=lambda line: (" failed" in line or "error" in line, "passed" in line)
        ):
            print(line)
        return not unlisted and not self.failed


def main(reports: Path) -> int:
    """Summarize the folder that `.ci/run` has filled, and return the exit status."""
    summary = Summary()
    for log in sorted(reports.glob("*.log")):
        summary.add_part(log)
    for junit in sorted(reports.glob("*.xml")):
        summary.add_tests(junit)
    skips = tomllib.loads(Path(__file__).with_name("skips.toml").read_text("utf-8"))["skip"]
    summary.show_times()
    passed = summary.show([message for skip in skips for message in skip["messages"]])
    print("CI is green." if passed else "CI is red: see the list above.")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
