# Makes the project's own Python environment. Sourced by the commands beside it; they set `top` to the checkout.
#
# make_environment NAME LOCKFILE: a virtual environment in .venv-NAME with exactly what the lock file says. It is made
# again when the lock file or the Python changes, and only one process makes it at a time.

# Without bytecode every process would compile the whole program at its start, which takes a third of the time.
unset PYTHONDONTWRITEBYTECODE
unset PYTHONHOME # of another Python, with which this one would not start

say() { printf '%s\n' "collective: $*" >&2; }

# step WHAT COMMAND...: runs it, and says how long it took.
step() {
  local what=$1 start=$SECONDS
  shift
  printf '%s' "  $what ... " >&2
  "$@" || { printf 'failed\n' >&2; return 1; }
  printf '%s s\n' "$((SECONDS - start))" >&2
}

# Python 3.15 or newer, the system's before any other: pyenv compiles without optimisation, and then creating small files
# takes twice as long. Who may not install packages gets one that needs none, if there is one.
find_python() {
  local candidate incomplete=
  for candidate in /usr/bin/python3 /usr/bin/python3.15 /usr/local/bin/python3.15 python3 python3.15; do
    usable_python "$candidate" || continue
    if can_install || [ -z "$(missing_modules "$candidate")" ]; then command -v "$candidate"; return 0; fi
    incomplete=${incomplete:-$candidate}
  done
  if [ -n "$incomplete" ]; then command -v "$incomplete"; return 0; fi
  say "Python 3.15 or newer is needed, and neither python3 nor python3.15 in PATH is one"
  say "install it from your distribution or conda-forge, or with: uv python install 3.15"
  return 1
}

usable_python() {
  command -v "$1" >/dev/null 2>&1 && "$1" -c 'import sys; raise SystemExit(sys.version_info < (3, 15))' 2>/dev/null
}

can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1; }

# What Debian splits off from Python, and this one lacks.
missing_modules() {
  "$1" -c 'import venv, ensurepip' 2>/dev/null || printf 'python3.15-venv '
  "$1" -c 'import os, sysconfig; raise SystemExit(not os.path.exists(sysconfig.get_paths()["include"] + "/Python.h"))' \
    2>/dev/null || printf 'python3.15-dev '
}

# The Debian packages that this machine lacks: a compiler and FUSE's headers for pyfuse3, fusermount3 for the mount.
missing_packages() {
  local missing=()
  missing_modules "$1"
  command -v gcc >/dev/null 2>&1 || missing+=(gcc libc6-dev)
  command -v pkg-config >/dev/null 2>&1 || missing+=(pkg-config)
  { command -v pkg-config >/dev/null 2>&1 && pkg-config --exists fuse3; } || missing+=(libfuse3-dev)
  command -v fusermount3 >/dev/null 2>&1 || missing+=(fuse3)
  if [ "${#missing[@]}" -gt 0 ]; then printf '%s ' "${missing[@]}"; fi
}

install_packages() { # names of Debian packages
  if ! can_install; then
    say "this machine lacks: $*"
    say "install it with this line, then run the command again:"
    say "    sudo apt-get install -y $*"
    return 1
  fi
  say "this machine lacks Debian packages: $*"
  step "installing them" install_with_apt "$@" || { say "apt-get could not install: $*"; return 1; }
}

# Automatic upgrades hold apt's locks for minutes after a machine's first start. The update does not wait for its lock,
# and also fails for one unreachable repository; the package lists that are there may still do.
install_with_apt() {
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y -qq "$@"
} >/dev/null

# pip, run out of the wheel that Python brings along: putting it into the environment takes longer than all else.
run_pip() {
  local wheel
  wheel=$("$venv/bin/python" -c '
import ensurepip, os, sysconfig
from pathlib import Path
folders = sysconfig.get_config_var("WHEEL_PKG_DIR"), os.path.join(os.path.dirname(ensurepip.__file__), "_bundled")
print(next(str(wheel) for folder in folders if folder for wheel in Path(folder).glob("pip-*.whl")))') || return 1
  "$venv/bin/python" "$wheel/pip" --disable-pip-version-check "$@"
}

# uv installs in seconds what takes pip a minute. It stays in a folder of its own until the environment is made.
fetch_installer() {
  # the index that pip is told to use counts for uv too
  index=$(run_pip config list 2>/dev/null | sed -n "s/^[^.]*\.index-url.'\(.*\)'$/\1/p" | head -1)
  run_pip install -q --no-compile --require-hashes --target "$venv/installer" -r "$top/requirements-installer.lock"
}

install_locked() { # lock file, further arguments
  local lock=$1 uv="$venv/installer/bin/uv"
  shift
  [ -x "$uv" ] && "$uv" pip install -q --system-certs --link-mode copy --compile-bytecode --require-hashes \
    ${index:+--default-index "$index"} --python "$venv/bin/python" "$@" -r "$lock" && return 0
  say "without uv; pip takes longer"
  run_pip install -q --require-hashes "$@" -r "$lock"
}

# The one package that no index has compiled. With -O1 it has 3 % of a busy mount's processor time, with -O0 twice that;
# -O2 takes a third longer to compile, for almost nothing.
compile_pyfuse3() {
  awk '/^[a-z]/ { wanted = /^pyfuse3==/ } wanted' "$top/$1" >"$venv/pyfuse3.lock"
  CFLAGS="${CFLAGS-} -O1 -g0" install_locked "$venv/pyfuse3.lock" --no-deps
}

# build_environment PYTHON LOCKFILE FOLDER: it is built beside FOLDER and takes its place when it is complete. Running
# processes still import from the old one, which also has to stay if a download fails.
build_environment() {
  local python=$1 lock=$2 target=$3 venv=$3.new script text
  rm -rf "$venv"
  "$python" -m venv --without-pip "$venv" || return 1
  step "fetching the installer uv" fetch_installer
  step "compiling pyfuse3, which connects to the kernel" compile_pyfuse3 "$lock" &&
    step "installing the other packages" install_locked "$top/$lock" || {
    say "the packages of $lock could not be installed; the lines above say why"
    rm -rf "$venv"
    return 1
  }
  rm -rf "$venv/installer" "$venv/pyfuse3.lock"
  for script in "$venv"/bin/*; do # they name their interpreter by its path
    if [ ! -L "$script" ] && grep -sqIF "${venv##*/}" "$script"; then
      text=$(<"$script")
      printf '%s\n' "${text//"${venv##*/}"/"${target##*/}"}" >"$script" || return 1
    fi
  done
  if [ -e "$target" ]; then mv -T "$target" "$(mktemp -u "$target.old-XXXXXX")" || return 1; fi
  mv -T "$venv" "$target" || return 1
  rm -rf "$target".old-* 2>/dev/null || say "delete what is left of the old environment: sudo rm -rf $target.old-*"
}

make_environment() {
  local name=$1 lock=$2 python stamp wanted missing index=
  venv="$top/.venv-$name"
  stamp="$venv/made-from"
  if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$(cksum <"$top/$lock")" ] && "$venv/bin/python" -c '' 2>/dev/null; then
    return 0
  fi
  if [ ! -w "$top" ]; then
    say "${venv#"$top"/} in $top is missing, of an older version, or made with a Python that $(id -un) may not run"
    say "type this once as $(stat -c %U "$top"), then run the command again:"
    say "    rm -rf $venv && $top/bin/collective --version"
    return 1
  fi
  wanted=$(cksum <"$top/$lock")
  python=$(find_python) || return 1
  if [ -w "$top/.venv-$name.lock" ] || [ ! -e "$top/.venv-$name.lock" ]; then
    exec 9>"$top/.venv-$name.lock"
  else # root has made it
    exec 9<"$top/.venv-$name.lock"
  fi
  flock 9
  if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$wanted" ] && "$venv/bin/python" -c '' 2>/dev/null; then
    exec 9>&-
    return 0
  fi
  missing=$(missing_packages "$python")
  # shellcheck disable=SC2086  # a list of names
  if [ -n "$missing" ]; then install_packages $missing || return 1; fi
  say "making the environment ${venv#"$top"/} with $("$python" --version) from $python (once)"
  build_environment "$python" "$lock" "$venv" || return 1
  "$venv/bin/python" -m compileall -q "$top/src" # for users who may not write there
  printf '%s\n' "$wanted" >"$stamp"
  exec 9>&-
  say "the environment is ready"
}
