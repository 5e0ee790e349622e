"""`python -m ztransport_bench.headline`, the same as `ztransport bench update-docs`."""

from ztransport_bench.report.headline import costs, main, named_record, section, speeds, summary_of

__all__ = ["costs", "main", "named_record", "section", "speeds", "summary_of"]

if __name__ == "__main__":
    main()
