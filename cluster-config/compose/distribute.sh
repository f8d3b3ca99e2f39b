#!/bin/sh
# Copies certificates from the CA's volume to the volumes under /out, one per service. The CA's key is never copied.
# Unchanged files are left alone, and renewed ones are replaced atomically, so this is safe while the nodes run.
set -eu
umask 077
tls=/authority/tls

# copy SOURCE NAME: the files get the directory's owner, and its group may read them.
copy() {
    if cmp -s "$tls/$1" "$dir/$2"; then return; fi
    publish "$2" < "$tls/$1"
}

publish() {
    cat > "$dir/.new"
    chown "$owner" "$dir/.new"
    chmod 440 "$dir/.new"
    sync "$dir/.new"
    mv "$dir/.new" "$dir/$1"
    echo "wrote $dir/$1"
}

for dir in /out/*; do
    service=${dir##*/}
    case $service in
        grafana) owner=472:0 ;;
        prometheus) owner=65534:65534 ;;
        *) owner=65532:65532 ;;
    esac
    chown "$owner" "$dir"
    chmod 750 "$dir"
    copy authority.pem authority.pem
    case $service in
        node-*)
            copy "$service.key" node.key
            copy "$service.pem" node.pem
            ;;
        admin)
            copy admin.key admin.key
            copy admin.pem admin.pem
            ;;
        grafana)
            if [ ! -s "$dir/admin-password" ]; then
                password=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
                [ "${#password}" -eq 32 ]
                echo "$password" | publish admin-password
            fi
            ;;
    esac
done
