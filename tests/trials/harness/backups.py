"""The recovery key of trials that need a backup, but do not test its encryption."""

from pathlib import Path

# For `store.backup_recipients`.
RECIPIENT = "age1u5lgsfk5ceuy4jy2lpapksayg439f86ef47g4up76eqqpx70n9ksxurrag"
KEY = "AGE-SECRET-KEY-1H6TW6XYDV2HW860VCYXA053Y3NYZ6QS8CXLNR2DZNKGPEW8QXPLQ5PWRT6"


def key_file(folder: Path) -> Path:
    """Writes the key into `folder`, and returns its file, for `--recovery-key`."""
    file = folder / "recovery.key"
    file.touch(0o600)
    file.write_text(KEY, encoding="ascii")
    return file
